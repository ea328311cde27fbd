"""The composition of one server process: its startup, ports and services."""
