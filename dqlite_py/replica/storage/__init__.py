"""The SQLite databases of one replica: their files, threads and temporary copies."""
