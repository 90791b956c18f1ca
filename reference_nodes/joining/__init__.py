"""Joining a cluster: a new machine presents a one-time token to the join service and receives a certificate.

May import ``network`` and what that imports.
"""
