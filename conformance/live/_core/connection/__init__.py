"""Section 9: the connection."""
