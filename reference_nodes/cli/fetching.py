"""Locate or download models for CLI commands, with a progress bar on stderr."""

from reference_nodes.text.models.fetching import ensure_layers, ensure_model, ensure_models, read_vocabulary

__all__ = ["ensure_layers", "ensure_model", "ensure_models", "read_vocabulary"]
