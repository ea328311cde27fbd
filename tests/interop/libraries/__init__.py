"""SQLite libraries, used as their manuals describe, on a cluster whose leader is killed."""
