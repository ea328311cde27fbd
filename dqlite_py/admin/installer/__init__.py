"""The installer of the systemd service. DESIGN.md describes it."""
