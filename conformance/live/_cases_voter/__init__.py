"""Live cases for the voter role."""
