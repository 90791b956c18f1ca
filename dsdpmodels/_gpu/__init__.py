"""Detect GPUs, benchmark them, and decide which models run on them."""
