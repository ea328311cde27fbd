"""Control of real server processes and clusters, shared by ``tests/``, ``jepsen/`` and ``bench/``."""
