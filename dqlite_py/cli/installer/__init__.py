"""The programs that systemd units and install.sh run by name.

An upgrade or a rollback does not rewrite every unit, so these names never change. Their logic is in ``admin``.
"""
