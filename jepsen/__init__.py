"""A black-box tester that runs real servers, injects faults, and checks the recorded histories."""

from __future__ import annotations

import os

# Killed servers close their connections abruptly, and gRPC would log a line for each one.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
