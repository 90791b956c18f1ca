"""Section 11: the session."""
