"""Emulated machines, which run shell commands and lose power."""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.emulation.architectures import Architecture
from harness.emulation.images import image
from harness.emulation.network import Network, isolated_network

COMMAND_TIMEOUT_S = 7200.0
# Hardening and self-tests of the kernel cost much time under emulation.
SPEED_SETTINGS = "mitigations=off norandmaps nokaslr init_on_alloc=0 audit=0 cryptomgr.notests"


class MachineFailed(Exception):
    """A machine has stopped, or has not responded in time. The text ends with its console."""


@dataclass(frozen=True)
class Specification:
    architecture: Architecture
    memory_mb: int = 1024
    further_packages: Sequence[str] = ()


class EmulatedMachine:
    """The machine ``nNUMBER`` at 10.0.0.NUMBER, with one CPU. Use it from the main thread only.

    While the CPU is busy, the machine's clock advances by a nanosecond for each instruction. A slow or
    busy host therefore causes no timeouts within a machine, but the clocks of two machines drift apart.
    """

    def __init__(self, number: int, specification: Specification, network: Network, folder: Path) -> None:
        self.name = f"n{number}"
        self.address = f"10.0.0.{number}"
        self.architecture = specification.architecture
        self.network = network
        self.folder = folder / self.name
        self.shared = self.folder / "shared"  # the machine sees this directory read-only, as /mnt
        self._mac_address = f"02:00:00:00:00:{number:02x}"
        self._memory_mb = specification.memory_mb
        self._image = image(self.architecture, specification.further_packages)
        self._power = ExitStack()
        self.shared.mkdir(parents=True)
        subprocess.run(["cp", "--sparse=always", self._image / "disk", self.folder], check=True)
        network.add_port(self.name)

    def boot(self) -> None:
        """Start the machine, and wait until it runs commands. Its services may still be starting."""
        self._announce("boot")
        ours, theirs = socket.socketpair()
        ours.settimeout(COMMAND_TIMEOUT_S)
        with ours, theirs, (self.folder / "console").open("ab") as console:
            self._agent = self._power.enter_context(ours.makefile("rwb"))
            emulator = subprocess.Popen(
                [*self.network.launcher, "setpriv", "--pdeathsig=KILL", *self._command(theirs.fileno())],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                pass_fds=[theirs.fileno()],
            )
        self._power.enter_context(emulator)
        self._power.callback(emulator.kill)
        self._response()

    def _command(self, agent_fd: int) -> list[str]:
        kind = self.architecture
        settings = f"console={kind.console} quiet panic=-1 {SPEED_SETTINGS}"
        return [
            *(kind.emulator, "-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"),
            *("-accel", "tcg", "-icount", "shift=0"),
            *("-machine", kind.board, "-cpu", kind.cpu, "-m", str(self._memory_mb)),
            *("-kernel", f"{self._image}/kernel", "-initrd", f"{self._image}/initrd"),
            *("-append", f"{settings} systemd.hostname={self.name} ADDRESS={self.address}"),
            # The host's page cache outlives the emulator, so the host need not synchronize anything.
            *("-drive", "file=disk,format=raw,if=virtio,cache=unsafe"),
            *("-virtfs", "local,path=shared,mount_tag=shared,security_model=none,readonly=on"),
            *("-netdev", f"tap,id=link,ifname={self.name},script=no,downscript=no"),
            *("-device", f"virtio-net-pci,netdev=link,mac={self._mac_address},romfile="),
            *("-device", "virtio-rng-pci", "-device", "virtio-serial-pci"),
            *("-chardev", f"socket,id=agent,fd={agent_fd}", "-device", "virtserialport,chardev=agent"),
        ]

    def cut_power(self) -> None:
        """Kill the emulator, which loses all writes that the machine's kernel has not sent to the disk."""
        self._power.close()

    def share(self, file: Path) -> str:
        """Show the machine a copy of a file, and return its path there."""
        shutil.copy(file, self.shared)
        return f"/mnt/{file.name}"

    def run(self, text: str) -> subprocess.CompletedProcess[str]:
        """Run shell commands to completion as root. Raises MachineFailed."""
        self._announce(text.strip().partition("\n")[0])
        self._agent.write(b64encode(text.encode()) + b"\n")
        self._agent.flush()
        code, *outputs = self._response().split(b",")
        stdout, stderr = (b64decode(output).decode(errors="replace") for output in outputs)
        return subprocess.CompletedProcess(text, int(code), stdout, stderr)

    def check_output(self, text: str) -> str:
        """Run shell commands, assert that each succeeds, and return their output."""
        done = self.run(f"set -e; {text.strip()}")
        assert done.returncode == 0, f"{self.name}: {text}\n{done.stdout}{done.stderr}{self.logs()}"
        return done.stdout

    def logs(self) -> str:
        """Return the end of the journal."""
        return self.run("journalctl --boot --lines=60").stdout

    def _response(self) -> bytes:
        try:
            if line := self._agent.readline():
                return line
            reason = "the emulator has exited"
        except OSError as error:
            reason = str(error)
        self.cut_power()
        console = (self.folder / "console").read_text(errors="replace")
        raise MachineFailed(f"{self.name}: {reason}\n{console[-5000:]}")

    def _announce(self, action: str) -> None:
        print(f"{time.strftime('%H:%M:%S')} {self.name} ({self.architecture.name}): {action[:90]}", flush=True)


@contextmanager
def emulated(*specifications: Specification) -> Iterator[list[EmulatedMachine]]:
    """Yield booted machines that reach only each other, and delete their disks afterwards."""
    with tempfile.TemporaryDirectory(prefix="emulated-") as folder, isolated_network() as network, ExitStack() as stack:
        machines = [EmulatedMachine(number, one, network, Path(folder)) for number, one in enumerate(specifications, 1)]
        for machine in machines:
            stack.callback(machine.cut_power)
            machine.boot()
        yield machines
