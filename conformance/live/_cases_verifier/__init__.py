"""Live cases for the verifier role."""
