"""Shared test helpers: tiny models, a mock hub, stubs and released versions."""
