"""The built-in engine: batch-invariant CPU inference for Llama-type models, with kernels generated through LLVM.

`engine` turns draft trees into *rows* (one token position each), and `llama` and `kernels` turn rows into logits.
A *slot* is one position's entry in the KV cache, and a row's *path* lists the slots of its prefix and of itself.
"""
