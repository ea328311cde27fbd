"""SQLAlchemy's dialect compliance suite against the SQL double or real servers."""
