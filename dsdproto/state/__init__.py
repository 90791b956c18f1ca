"""KV cache transfer between verifiers: block names, the sending side and the receiving side (SPEC.md, 14.4 to 14.6)."""
