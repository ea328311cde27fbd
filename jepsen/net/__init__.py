"""The networks that connect the members, and the faults of their links."""
