"""Section 12: the draft plane."""
