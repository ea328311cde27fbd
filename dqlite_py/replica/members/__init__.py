"""Membership changes and leadership transfer."""
