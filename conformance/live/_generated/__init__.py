"""The live cases that are generated from tables or from a seed, across sections and roles."""
