"""Find the model that a request names, get its tokenizer, and wait until the cluster serves it.

May import ``text`` and what that imports.
"""
