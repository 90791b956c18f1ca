"""Local I/O: terminal output, text files, file locks and the PID file.

May import ``paths`` and what that imports.
"""
