"""Disaster recovery for the installed service: ``service restore``, ``reset`` and ``rejoin``."""
