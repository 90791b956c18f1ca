"""Randomized scenarios for a single node, in which the suite plays all its peers. One module per role."""
