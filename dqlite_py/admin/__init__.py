"""The procedures of an operator: installing, recovering, undoing, and moving data."""
