"""Values, limits and small primitives that all other layers of the replica use."""
