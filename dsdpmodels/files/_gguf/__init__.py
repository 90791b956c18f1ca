"""Read and write GGUF files: metadata, tensor types, quantized blocks and tokenizers."""
