"""Checkers, each of which decides whether a history satisfies one guarantee of the store."""
