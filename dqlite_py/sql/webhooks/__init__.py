"""Webhooks: the leader pushes the change log of an SQL database to a URL. See DESIGN.md."""
