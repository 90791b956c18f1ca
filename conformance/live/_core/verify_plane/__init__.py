"""Section 14: the verify plane."""
