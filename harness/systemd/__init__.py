"""Test machines that boot systemd, and real k3s on them."""
