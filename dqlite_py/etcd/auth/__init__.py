"""Authentication and authorization: users, roles, permissions and login tokens."""
