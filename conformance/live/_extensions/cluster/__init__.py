"""Joining a cluster and renewing a certificate (spec/cluster.md)."""
