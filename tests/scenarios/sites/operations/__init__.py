"""Two clusters with one backup destination, and the recoveries and uninstallations that their operator performs."""
