"""Clusters on a simulated clock whose messages have the sizes of published models."""
