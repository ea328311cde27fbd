"""The noisy-neighbour suite: hostile SQL users beside a Kubernetes-like load.

``suite`` runs the ``phases`` on servers in a ``sandbox``. The ``kubernetes`` load, the well-behaved
``tenant`` and the ``attacker`` are ``child`` processes. ``checks`` gives the verdict, and
``report`` the latency and memory statistics.
"""
