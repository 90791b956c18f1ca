"""Human-readable output about a cluster: machine names, the status overview, and progress on stderr."""
