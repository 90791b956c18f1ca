"""``dsdp-conformance matrix``: every implementation against every other, in each pairing of roles."""
