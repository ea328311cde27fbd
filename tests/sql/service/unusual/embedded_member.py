"""A process that embeds a member, and runs the steps of the route "embedded" for one client at a time."""

from __future__ import annotations

import json
import logging
import os
import sys
import traceback
from contextlib import closing, suppress
from functools import partial
from multiprocessing.connection import Listener

import dqlite_py
from harness.products import TOKEN
from tests.sql.service.unusual.routes import DriverClient
from tests.sql.service.unusual.servers import EMBEDDED_READY, TIMEOUT_S


def exit_after_failure(error):
    traceback.print_exception(error)
    os._exit(1)


def serve(node, channel):
    """Respond to each step with its errors. An unexpected exception ends the process, which the campaign reports."""
    with suppress(EOFError, ConnectionError):  # the program has ended
        database, program = channel.recv()
        with closing(DriverClient(partial(node.connect, database), program, "embedded")) as client:
            while True:
                channel.send(client.run(channel.recv()))


def main(directory, port, arguments):
    logging.basicConfig(level=logging.INFO)
    with (
        dqlite_py.Node(directory, failed=exit_after_failure, **arguments) as node,
        Listener(("127.0.0.1", port), authkey=TOKEN.encode()) as listener,
    ):
        assert node.ready(TIMEOUT_S)
        print(EMBEDDED_READY, flush=True)
        while True:
            with listener.accept() as channel:
                serve(node, channel)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
