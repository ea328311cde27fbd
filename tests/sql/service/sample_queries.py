"""A value of each type, and a query that never ends."""

from __future__ import annotations

VALUES = (7, 0.5, "seven", b"\x07")
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
