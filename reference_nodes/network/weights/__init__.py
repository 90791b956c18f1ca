"""The `dsdp-weights/1` connections, which carry model files and measure links (spec/weights.md).

May import ``network`` and what that imports.
"""
