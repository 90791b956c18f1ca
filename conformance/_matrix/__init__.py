"""``dsdp-conformance matrix``: interoperability tests of every pair of implementations, in each pairing of roles."""
