"""Two sites on one machine: this network namespace, and a far one behind a line that delays every packet."""

import collections
import fcntl
import multiprocessing
import os
import random
import select
import socket
import struct
import subprocess
import time

from processes import run, wait_for

NEAR_ADDRESS = "10.99.0.1"
FAR_ADDRESS = "10.99.0.2"

TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001


class Line:
    """The bandwidth and loss of a line, which may change while it runs. It has no limits at first."""

    def __init__(self) -> None:
        self.settings = multiprocessing.RawArray("d", [0, 0, 0])
        # The bytes of UDP and of TCP that have arrived at the far site.
        self.delivered = multiprocessing.RawArray("q", 2)
        self.free_at = [0.0, 0.0]

    def shape(self, mbit: float, queue_seconds: float, loss: float) -> None:
        self.settings[:] = [8e-6 / mbit, queue_seconds, loss]

    def send(self, to: int, packet: bytes) -> float | None:
        """Returns when the packet leaves the queue, or `None` if it is lost."""
        (seconds_per_byte, queue_seconds, loss), now = self.settings, time.monotonic()
        if self.free_at[to] - now > queue_seconds:
            return None
        self.free_at[to] = max(now, self.free_at[to]) + len(packet) * seconds_per_byte
        if random.random() < loss:
            return None
        self.delivered[int(packet[9] == socket.IPPROTO_TCP)] += len(packet) * to
        return self.free_at[to]


def connect_far_site(round_trip, line=None):
    """Creates the far site and returns the prefix that runs a command there.

    The line is a process between two TUN devices, because many kernels are built without netem.
    """
    site = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
    theirs = f"/proc/{site.pid}/ns/net"
    wait_for("the far site", lambda: os.readlink(theirs) != os.readlink("/proc/self/ns/net"))
    there = ["nsenter", f"--net={theirs}"]
    ends = [open_device("near"), open_device("far")]
    run("ip", "link", "set", "far", "netns", site.pid)
    for prefix, device, address in [([], "near", NEAR_ADDRESS), (there, "far", FAR_ADDRESS)]:
        run(*prefix, "ip", "address", "add", f"{address}/24", "dev", device)
        run(*prefix, "ip", "link", "set", device, "txqueuelen", 10000, "up")
        run(*prefix, "ip", "link", "set", "lo", "up")
    multiprocessing.get_context("fork").Process(target=carry, args=(ends, round_trip / 2, line or Line()), daemon=True).start()
    return there


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_WITHOUT_HEADER))
    return device


def carry(ends, delay, line):
    under_way = [collections.deque(), collections.deque()]
    while True:
        due = min((packets[0][0] for packets in under_way if packets), default=None)
        for end in select.select(ends, [], [], due and max(0, due - time.monotonic()))[0]:
            to, packet = 1 - ends.index(end), os.read(end, 65536)
            if sent := line.send(to, packet):
                under_way[to].append((sent + delay, packet))
        for end, packets in zip(ends, under_way):
            while packets and packets[0][0] <= time.monotonic():
                os.write(end, packets.popleft()[1])
