"""The mock leader, with one module for each kind of channel. The case steps it one message at a time."""
