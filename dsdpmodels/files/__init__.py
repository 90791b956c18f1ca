"""Model files on disk and on the Hugging Face hub, and their tokenizers. `models_store` resolves model names."""
