"""Django's settings, which a process can configure only once."""

from __future__ import annotations

import django
from django.conf import settings

SHOP = {"ENGINE": "dqlite_py.django", "NAME": "shop"}


def configure() -> None:
    """Set Django up with two aliases of one database. A test must give them a ``HOST``."""
    if not settings.configured:
        settings.configure(DATABASES={"default": SHOP, "other": SHOP})
        django.setup()
