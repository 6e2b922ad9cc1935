"""A firewall before the server, in a network namespace of the test's own."""

import ctypes
import os
import select
import socket
import socketserver
import subprocess
import threading
from base64 import b64encode
from contextlib import suppress

import pytest
from lifetime.enrolled import IN_PLACE
from lifetime.failures import eventually
from lifetime.services import Mount, Node

from .common import on_folder, read_anew, writer

pytestmark = pytest.mark.long

CLONE_NEWNET = 0x40000000
SERVER = "192.0.2.1"
PROXY = "192.0.2.2"


@pytest.fixture
def firewall():
    """Holds for this thread, and for what it starts."""
    libc = ctypes.CDLL(None)
    outer = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    assert libc.unshare(CLONE_NEWNET) == 0
    script = f"link set lo up\naddress add {SERVER} dev lo\naddress add {PROXY} dev lo\n"
    subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)

    def drop(*matches):
        rules = "".join(f"{match} drop; " for match in matches)
        table = f"flush ruleset; table ip test {{ chain out {{ type filter hook output priority 0; {rules}}}; }}"
        subprocess.run(["nft", table], check=True)

    yield drop
    assert libc.setns(outer, CLONE_NEWNET) == 0
    os.close(outer)


class Proxy(socketserver.StreamRequestHandler):
    def handle(self):
        head = b"".join(iter(self.rfile.readline, b"\r\n"))
        if not head.startswith(f"CONNECT {SERVER}:4400 ".encode()) or b64encode(b"me:pass word") not in head:
            self.wfile.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
            return

        with suppress(OSError), socket.create_connection((SERVER, 4400)) as far:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            others = {far: self.connection, self.connection: far}
            while data := (ready := select.select(list(others), [], [])[0][0]).recv(1 << 16):
                others[ready].sendall(data)


def test_mount_joins_through_a_proxy_and_returns_to_udp(firewall, cluster):
    server = cluster.blank(Node)
    server.start("setup", *IN_PLACE, "--region", "us", "--address", SERVER, *on_folder(cluster, "us"))
    cluster.adopt(server)
    token = cluster.operator.run("token client").stdout
    proxy = socketserver.ThreadingTCPServer((PROXY, 3128), Proxy)
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()

    # The firewall knows the client's processes by their group.
    rules = [f"{match} meta skgid 4400" for match in ["udp dport 4400", "tcp dport 4400"]]
    firewall(*rules)
    mount = cluster.blank(Mount, "app")
    mount.group = 4400
    mount.variables = {"HTTPS_PROXY": f"http://{PROXY}:3128"}
    assert "407" in mount.run("join", "--dir", ".", stdin=token, codes=(4,)).stderr
    mount.variables = {"HTTPS_PROXY": f"http://me:pass%20word@{PROXY}:3128"}
    mount.start("join", *IN_PLACE, "--mount", "mnt", stdin=token)
    mount.ready()

    with writer(mount, "/work") as written:
        firewall()
        eventually("UDP", lambda: "by UDP again" in mount.log.read_text())
        proxy.shutdown()
        firewall(rules[0])
        eventually("TCP", lambda: "using TCP" in mount.log.read_text().rpartition("by UDP again")[2])
        count = len(written)
        eventually("further writes", lambda: len(written) > count + 1)
    read_anew(cluster, "us", written)
