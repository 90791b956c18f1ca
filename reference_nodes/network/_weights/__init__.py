"""Both ends of the connections on which nodes fetch models from each other (spec/weights.md)."""
