"""The noisy-neighbour suite: hostile SQL users beside a Kubernetes-like load.

``suite`` runs the ``phases`` on ``machines`` in a ``sandbox``, with one cluster or with a second one
of low ``priority`` for the SQL users. The ``kubernetes`` load, the well-behaved ``tenant`` and the
``attacker`` are ``child`` processes. ``checks`` gives the verdict, and ``report`` the statistics.
"""
