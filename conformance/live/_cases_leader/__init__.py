"""Live cases for the leader role."""
