"""Maintenance of a site in which a machine is off, or k3s fails."""
