"""Changes to a test machine's network, whose namespace outlives each boot."""

from __future__ import annotations

import shutil
import subprocess

from harness.systemd.machine import SystemdMachine

GATEWAY = "10.0.0.250"  # nothing has this address
DEVICES = "cni0 flannel.1 dqlite-vip"  # the services of a machine create them


def address_of(machine: SystemdMachine) -> str:
    """Return the IPv4 address of a running machine."""
    return machine.check_output("ip -4 -brief address show eth0").split()[2].partition("/")[0]


def cut_power(machine: SystemdMachine) -> None:
    """Switch a machine off so that it is silent, and loses its addresses, routes and virtual devices.

    After ``power_off`` alone, its kernel would still close connections and respond to ARP requests.
    """
    machine.configure_network("ip link set eth0 down && ip address flush dev eth0")
    machine.power_off()
    machine.configure_network(f"for name in {DEVICES}; do [ ! -e /sys/class/net/$name ] || ip link del $name; done")


def connect(machine: SystemdMachine, address: str) -> None:
    """Bring the link up with this as its only IPv4 address, as a DHCP client does. The machine may be off."""
    machine.configure_network(f"""
        echo 1 >/proc/sys/net/ipv4/conf/eth0/arp_notify
        ip -4 address flush dev eth0
        ip address add {address}/24 dev eth0
        ip link set eth0 up
        ip route replace default via {GATEWAY}
    """)


def boot_clone(original: SystemdMachine, clone: SystemdMachine) -> None:
    """Switch both machines off, copy the disk, and boot them again with their own names and addresses."""
    places = [(one, address_of(one)) for one in (original, clone)]
    cut_power(original)
    cut_power(clone)
    shutil.rmtree(clone.path)
    subprocess.run(["cp", "--archive", original.path, clone.path], check=True)
    for machine, address in places:
        connect(machine, address)
        machine.boot()
        original.wait_until_ready()


def replace_hardware(machine: SystemdMachine) -> None:
    """Lose a machine with its disk, and boot an empty one with the same name and address."""
    address = address_of(machine)
    cut_power(machine)
    connect(machine, address)
    machine.lose_disk()
