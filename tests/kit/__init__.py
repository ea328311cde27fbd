"""The building blocks that several test directories share, and the pytest plugins."""
