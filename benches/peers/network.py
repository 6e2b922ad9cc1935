"""Two sites on one machine: this network namespace, and a far one behind a line that delays every packet."""

import collections
import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time

from processes import run, wait_for

NEAR_ADDRESS = "10.99.0.1"
FAR_ADDRESS = "10.99.0.2"

TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001


def connect_far_site(round_trip):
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
    multiprocessing.get_context("fork").Process(target=carry, args=(ends, round_trip / 2), daemon=True).start()
    return there


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_WITHOUT_HEADER))
    return device


def carry(ends, delay):
    under_way = collections.deque()
    while True:
        patience = max(0, under_way[0][0] - time.monotonic()) if under_way else None
        for end in select.select(ends, [], [], patience)[0]:
            under_way.append((time.monotonic() + delay, ends[1 - ends.index(end)], os.read(end, 65536)))
        while under_way and under_way[0][0] <= time.monotonic():
            _, end, packet = under_way.popleft()
            os.write(end, packet)
