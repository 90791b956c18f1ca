"""Live cases for the drafter role."""
