"""The apply path: committed entries become state, and checkpoints let the log be trimmed."""
