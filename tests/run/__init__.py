"""The commands that run the tests: ``make check``, ``test``, ``test-all`` and ``release-check``."""
