"""Real server processes: their addresses, command lines, lifecycle and emulated hardware."""
