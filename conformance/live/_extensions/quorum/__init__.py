"""The commit profile `quorum` (spec/quorum.md)."""
