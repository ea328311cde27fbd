"""etcd's multi-version key-value store (MVCC), implemented on SQLite tables."""
