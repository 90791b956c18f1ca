"""Joining a cluster: a new machine presents a one-time token to the join service and receives a certificate."""
