"""Live cases for the client role."""
