#!/usr/bin/env python3
"""Measures two regions that are 140 ms apart, on lines that lose packets or have little bandwidth, beside TCP.

For 15 s a program creates 200 files of 4,000 bytes per second at home, which is 7 Mbit/s for the far region. Then the
far region catches up with a backlog, reads from a cache node across the line, and copies blobs into its bucket.
Needs root. Everything runs in namespaces of its own, and is gone afterwards.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import protection
import s3_options
from access_patterns import write_files
from network import FAR_ADDRESS, NEAR_ADDRESS, Line, connect_far_site
from processes import Failed, run, start, tell, wait_for
from s3_systems import MIB, use_static_keys

EXAMPLES = """examples:
  ./x peers lines                        about a quarter of an hour
  ./x peers lines --only loss-1 --json"""

# Mbit/s, the queue's seconds, and the share of packets that are lost.
LINES = {
    "clean": (100, 0.25, 0),
    "loss-0.1": (100, 0.25, 0.001),
    "loss-1": (100, 0.25, 0.01),
    "loss-3": (100, 0.25, 0.03),
    "shallow": (100, 0.01, 0.01),
    "thin": (4, 0.25, 0),
}
ROUND_TRIP, FILES_PER_SECOND, FILE_BYTES = 0.14, 200, 4000
# A flow has this long to find its rate, and is then measured for twice as long.
RAMP_SECONDS = 4
SINK = "import socket\nc = socket.create_server(('', 5001)).accept()[0]\nwhile c.recv(1 << 20): pass"
# Connecting applies the route's congestion control, so the stream's own is set afterwards.
SOURCE = f"""import socket, sys, time
time.sleep(0.5); s = socket.create_connection(('{FAR_ADDRESS}', 5001))
s.setsockopt(6, socket.TCP_CONGESTION, sys.argv[1].encode())
while True: s.sendall(bytes(1 << 20))"""


class Sites:
    """The regions `near` and `far`, with a node and a bucket each."""

    def __init__(self, chosen: argparse.Namespace, line: Line, *options: str) -> None:
        self.options = options
        self.line, self.folder, self.binary = line, Path(chosen.inside), chosen.globalfs
        self.prefix = {"near": [], "far": connect_far_site(ROUND_TRIP, line)}
        # A namespace's default can only be one of the few that the host lists for unprivileged users.
        run("ip", "route", "add", FAR_ADDRESS, "dev", "near", "congctl", chosen.tcp)
        self.config = self.folder / "cluster/cluster.toml"
        use_static_keys()
        for site, address in [("near", NEAR_ADDRESS), ("far", FAR_ADDRESS)]:
            (self.folder / f"s3-{site}/data").mkdir(parents=True)
            self.start(site, "s3", chosen.server, self.folder / f"s3-{site}", f"{address}:9001")
        bucket = '{ url = "s3://data", endpoint = "http://HOST-{region}:9001", allow_http = true, region = "us-east-1" }'
        listen = ["--listen", NEAR_ADDRESS, "--listen", FAR_ADDRESS]
        run(self.binary, "init", self.config.parent, "--regions", "near,far", *listen, "--bucket", bucket)
        text = self.config.read_text().replace("HOST-near", NEAR_ADDRESS).replace("HOST-far", FAR_ADDRESS)
        self.config.write_text(text)
        for site in self.prefix:
            self.serve(site, "node", "--name", f"{site}-1", "--found", *options)
        wait_for("the nodes", lambda: self.command("place", "apply") is not None)
        protection.switch_on(self.binary, self.config)
        self.near, self.far = self.mount("near", "near", "near"), self.mount("far", "far", "far")
        # It depends on no update, and so shows what the far replica has.
        self.watcher = self.mount("watcher", "far", "far")

    def start(self, site: str, name: object, *command: object) -> subprocess.Popen[bytes]:
        process: subprocess.Popen[bytes] = start(self.folder / f"{name}-{site}.log", *self.prefix[site], *command)
        return process

    def serve(self, site: str, *arguments: object) -> subprocess.Popen[bytes]:
        return self.start(site, arguments[0], self.binary, "--config", self.config, *arguments)

    def command(self, *arguments: object) -> str:
        return str(run(self.binary, "--config", self.config, *arguments))

    def mount(self, name: str, site: str, region: str) -> Path:
        (point := self.folder / name).mkdir()
        self.serve(site, "mount", "--foreground", "--region", region, "-o", "cache_size=0", point)
        wait_for(f"the mount {name}", point.is_mount)
        return point / "near"

    def start_cache_node(self) -> None:
        self.command("cache", "add", "cache", "--region", "near", "--address", f"{NEAR_ADDRESS}:9003")
        self.serve("near", "cache", "--name", "cache", "--dir", self.folder / "cache", "--size", "2GiB", *self.options)

    def await_mark(self, directory: str) -> float:
        """Returns the seconds until the far region has all updates so far."""
        (self.near / directory / "done").touch()
        began = time.monotonic()
        while not (self.watcher / directory / "done").exists():
            if time.monotonic() > began + 300:
                raise Failed("the far region has not caught up in 300 s")
            time.sleep(0.02)
        return time.monotonic() - began

    def rates(self) -> tuple[float, float]:
        """The Mbit/s of UDP and of TCP that arrive at the far site."""
        time.sleep(RAMP_SECONDS)
        before = list(self.line.delivered)
        time.sleep(2 * RAMP_SECONDS)
        udp, tcp = ((now - then) * 8e-6 / (2 * RAMP_SECONDS) for now, then in zip(self.line.delivered, before))
        return udp, tcp

    @contextlib.contextmanager
    def tcp(self, control: str) -> Iterator[None]:
        ends = [self.start("far", "tcp", sys.executable, "-c", SINK)]
        ends.append(self.start("near", "tcp", sys.executable, "-c", SOURCE, control))
        yield
        for end in ends:
            end.kill()
            end.wait()


def updates(sites: Sites, name: str, seconds: float) -> dict[str, float]:
    for part in ("load", "far", "marks"):
        (sites.near / name / part).mkdir(parents=True)
    sites.await_mark(name)
    began = time.monotonic()

    def longest_far_call() -> float:
        times: list[float] = []
        while (called := time.monotonic()) < began + seconds:
            (sites.far / name / "far" / str(len(times))).mkdir()
            os.listdir(sites.far / name / "far")
            times.append(time.monotonic() - called)
            time.sleep(0.2)
        return max(times)

    with ThreadPoolExecutor(1) as pool:
        far_call = pool.submit(longest_far_call)
        for number in range(round(seconds * FILES_PER_SECOND)):
            time.sleep(max(0, began + number / FILES_PER_SECOND - time.monotonic()))
            (sites.near / name / "load" / str(number)).write_bytes(os.urandom(FILE_BYTES))
        return {"lag, s": sites.await_mark(f"{name}/marks"), "far call, s": far_call.result()}


def catch_up(sites: Sites, name: str) -> float:
    """Mbit/s of file contents from the end of a cut, whose backlog would fill the line for ten seconds."""
    (backlog := sites.near / name / "backlog").mkdir()
    sites.await_mark(f"{name}/load")
    mbit, queue, loss = LINES[name]
    count = round(mbit * 1e7 / 8 / FILE_BYTES)
    sites.line.shape(mbit, queue, 1)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda number: (backlog / str(number)).write_bytes(os.urandom(FILE_BYTES)), range(count)))
    sites.line.shape(mbit, queue, loss)
    return count * FILE_BYTES * 8e-6 / sites.await_mark(f"{name}/backlog")


def cache_node(sites: Sites, visitor: Path) -> dict[str, float]:
    def beside(control: str) -> float:
        with sites.tcp(control):
            udp, tcp = sites.rates()
        return 100 * tcp / (udp + tcp)

    reader = subprocess.Popen(["dd", f"if={visitor}/large", "of=/dev/null", "bs=1M", "iflag=direct", "status=none"])
    row = {"cache node": sites.rates()[0], "Cubic beside it, %": beside("cubic"), "BBR beside it, %": beside("bbr")}
    if reader.poll() is not None:
        raise Failed(f"the reader of {visitor}/large has ended early, with {reader.returncode}")
    reader.kill()
    reader.wait()
    await_silence(sites.line)
    return row


def copies(sites: Sites, name: str) -> float:
    """The far region fetches over TCP, and the near bucket's congestion control decides.

    A policy also sends its group's backup across the line, which would count as copies and load the later lines.
    """
    protection.switch_off(sites.binary, sites.config)
    write_files(["copied"], 160 * MIB, sites.near / name)
    sites.command("data", "set", f"/near/{name}/copied", "--regions", "near,far")
    rate = sites.rates()[1]
    sites.command("data", "set", f"/near/{name}/copied", "--none")
    (sites.near / name / "copied").unlink()
    await_silence(sites.line)
    protection.switch_on(sites.binary, sites.config)
    return rate


def await_silence(line: Line) -> None:
    def is_silent() -> bool:
        before = sum(line.delivered)
        time.sleep(1)
        return bool(sum(line.delivered) - before < 50_000)

    wait_for("the line to fall silent", is_silent, timeout=600)


def measure(chosen: argparse.Namespace) -> None:
    sites, results = Sites(chosen, Line()), {}
    write_files(["large"], 512 * MIB, sites.near)
    sites.start_cache_node()
    visitor = sites.mount("visitor", "far", "near")
    for name in chosen.only.split(","):
        mbit, queue, loss = LINES[name]
        sites.line.shape(mbit, queue, loss)
        with sites.tcp("bbr"):
            row = {"TCP with BBR": sites.rates()[1]}
        row |= updates(sites, name, 15 * chosen.scale) | {"catching up": catch_up(sites, name)}
        # A blob takes a thin line longer than the measurement.
        if mbit >= 100:
            row |= cache_node(sites, visitor)
            row["copies"] = copies(sites, name)
        results[name] = {column: round(value, 2 if value < 10 else None) for column, value in row.items()}
        tell(f"{name}: {results[name]}")
    print(json.dumps({"schema": 1, "rows": results}) if chosen.json else s3_options.table("rates in Mbit/s", results))


if __name__ == "__main__":
    options = s3_options.parser("lines", __doc__, EXAMPLES, LINES, "the seconds of updates", has_peer=False)
    options.add_argument("--tcp", choices=["bbr", "cubic"], default="bbr", help="of the buckets (default bbr)")
    sys.exit(s3_options.main(options, measure))
