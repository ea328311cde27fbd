"""SQLAlchemy dialects for a cluster's databases: ``dqlite://`` and, for asyncio, ``dqlite+aio://``.

Both are SQLAlchemy's own SQLite dialect on top of this package's driver. Their name is ``sqlite``,
so everything written for SQLite, including Alembic, works with them.
"""
