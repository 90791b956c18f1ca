"""Tokenizer files, pre-tokenizers, control tokens and the bytes of each token."""
