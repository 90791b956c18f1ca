"""What the tests of several packages share: tiny models, a hub, stand-ins, and the released versions."""
