"""Access to the implementation under test: its process, operator commands, addresses and certificates."""
