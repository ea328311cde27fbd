"""Copies of database files: snapshots, exports, and the detection and repair of damage."""
