"""The members under test: what the tester adds to the harness's processes, and their emulated hardware."""
