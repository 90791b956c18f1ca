"""The scheduler: what a leader has measured, and every decision that depends on it. It sends no messages."""
