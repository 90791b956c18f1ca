"""Text for people about a cluster: machine names, the overview of ``dsdp status``, and progress on stderr.

May import ``running`` and what that imports.
"""
