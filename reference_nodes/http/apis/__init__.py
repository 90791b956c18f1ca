"""The APIs beside OpenAI's completions: Anthropic, Responses, Ollama, llama-server and embeddings.

May import ``http.completion`` and what that imports.
"""
