#!/usr/bin/env python3
"""Measures an encrypted subvolume, a tenant and the audit trail beside a plain subvolume.

The buckets are on an S3 server with 20 ms and 100 MB/s per request. Needs root. Everything runs in namespaces of its
own, and is gone afterwards.
"""

import argparse
import os
import statistics
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import protection
import s3_options
from access_patterns import pieces, read_files, write_files
from figures import Figures, compare, timed
from history import UPDATES
from processes import run, start, wait_for
from s3_systems import MIB, GlobalFS

EXAMPLES = """examples:
  ./x peers access                      about seven minutes
  ./x peers access --only audit --json"""


def mount(binary: Path, config: Path, point: Path, options: str) -> Path:
    point.mkdir(exist_ok=True)
    options = f"region=near,cache_size=0,{options}"
    start(point.with_suffix(".log"), binary, "--config", config, "mount", "--foreground", "-o", options, point)
    wait_for(f"the mount at {point}", point.is_mount)
    return point


def turns(roots: dict[str, Path], count: int) -> Iterator[tuple[int, str, Path]]:
    """The mounts alternate, so that a change of the machine's speed affects all."""
    for turn in range(count):
        yield from ((turn, name, root) for name, root in list(roots.items())[:: 1 if turn % 2 else -1])


def updates(roots: dict[str, Path], scale: float) -> Figures:
    for row, update in UPDATES.items():
        spent: dict[str, list[float]] = {name: [] for name in roots}
        for turn, name, root in turns(roots, round(500 * scale)):
            spent[name].append(statistics.mean(timed(update, root / f"{turn}-{file}") for file in range(10)))
        yield from ((f"{row}s per second", name, 1 / statistics.median(times)) for name, times in spent.items())


def contents(system: GlobalFS, options: dict[str, tuple[Path, str]], scale: float) -> Figures:
    """Each file is written and read by a new mount. A cache node runs only for the tenant, and starts empty."""
    size, rates = round(512 * scale) * MIB, dict[tuple[str, str], list[float]]()
    for turn, name, point in turns({name: system.directory / name for name in options}, 5):
        config, option = options[name]
        for row in ["write", "read"]:
            with system.cache_node() if name == "tenant" else nullcontext():
                mount(system.binary, config, point, option)
                os.sync()
                if row == "write":
                    seconds = timed(write_files, [f"large-{turn}"], size, point)
                else:
                    seconds = timed(read_files, [f"large-{turn}"], pieces(0, size), point)
                run(system.binary, "umount", point)
            rates.setdefault((row, name), []).append(size / MIB / seconds)
    yield from ((f"{row}, MiB/s", name, statistics.median(found)) for (row, name), found in rates.items())


def subvolumes(chosen: argparse.Namespace) -> Figures:
    system, joined = GlobalFS(chosen.inside, chosen.globalfs, chosen.server), chosen.inside / "joined"
    configs = {"plain": system.config, "encrypted": system.config, "tenant": joined / "cluster.toml"}
    options = {name: (config, f"subvolume=/near/{name}") for name, config in configs.items()}
    for name in configs:
        encryption = [] if name == "plain" else ["--encrypt", "--key-saved"]
        system.command("subvolume", "create", f"/near/{name}", *encryption)
    system.command("tenant", "create", "acme", "--write", "/near/tenant")
    run("sh", "-c", '"$0" --config "$1" tenant token acme | "$0" join --dir "$2"', system.binary, system.config, joined)
    yield from contents(system, options, chosen.scale)
    roots = {name: mount(system.binary, file, system.directory / name, part) for name, (file, part) in options.items()}
    yield from updates(roots, chosen.scale)


def audit(chosen: argparse.Namespace) -> Figures:
    roots = {}
    for host, (name, option) in enumerate({"off": [], "on": ["--audit", chosen.inside / "audit.jsonl"]}.items(), 2):
        config = chosen.inside / name / "cluster.toml"
        run(chosen.globalfs, "init", config.parent, "--regions", "near")
        config.write_text(config.read_text().replace("127.0.0.1", f"127.0.0.{host}"))
        command = [chosen.globalfs, "--config", config]
        start(config.with_name("node.log"), *command, "node", "--name", "near-1", "--found", *option)
        run(*command, "place", "apply")
        protection.switch_on(chosen.globalfs, config)
        roots[name] = mount(chosen.globalfs, config, config.with_name("mount"), "subdir=/near")
    yield from updates(roots, chosen.scale)


PARTS = {"audit": audit, "subvolumes": subvolumes}


if __name__ == "__main__":
    parser = s3_options.parser("access", __doc__, EXAMPLES, PARTS, "the updates and the files' size", has_peer=False)
    sys.exit(s3_options.main(parser, lambda chosen: compare(chosen, PARTS, chosen)))
