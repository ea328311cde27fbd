"""The proxy through which k3s reaches the members. See server/DESIGN.md."""
