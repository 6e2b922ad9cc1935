#!/usr/bin/env python3
"""Times each feature through each interface, to find what waits once per file, or grows faster than its input.

Each step runs on a small tree and on one ten times as large, in the tree's region and in a far one that has no replica
of it. The table gives the seconds of both, and the milliseconds that each further file has cost. Needs root and rclone.
Everything runs in namespaces of its own, and is gone afterwards.
"""

import argparse
import json
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial

import s3_options
import sweep_steps
from processes import tell
from s3_systems import use_static_keys
from sweep_cluster import Site, started
from sweep_steps import Steps

EXAMPLES = """examples:
  ./x peers sweep --python .venv/bin/python       about a quarter of an hour
  ./x peers sweep --only copy,data --scale 5 --json"""

INTERFACES = ["mount", "gateway", "copy", "python", "history", "data", "imports"]
REGIONS = ["near", "far"]
SMALL_FILES = 30
LARGER = 10
# A step that overlaps its requests takes much less than this share of a round trip for each file.
WAITING_SHARE = 0.25
# Ten times the files may take this many times as long. Below a second, that says little.
GROWTH_MAX = 15


@dataclass
class Timing:
    """One step in one region."""

    small_seconds: float
    large_seconds: float
    ms_per_further_file: float

    def __str__(self) -> str:
        return f"{self.small_seconds:.2f}, {self.large_seconds:.2f}, {self.ms_per_further_file:.1f}"

    def grows(self) -> bool:
        return self.large_seconds > max(1, GROWTH_MAX * self.small_seconds)


def steps_of(interface: str, chosen: argparse.Namespace) -> Callable[[Site], Steps]:
    if interface == "python":
        return partial(sweep_steps.python, interpreter=chosen.python)
    steps: Callable[[Site], Steps] = getattr(sweep_steps, interface)
    return steps


def time_steps(interface: str, region: str, count: int, chosen: argparse.Namespace) -> dict[str, float]:
    """On a new cluster, because some commands work on all that a volume has."""
    seconds_by_step = {}
    directory = chosen.inside / f"{interface}-{region}-{count}"
    with started(chosen.globalfs, directory, region, count, chosen.round_trip) as site:
        for step, seconds in steps_of(interface, chosen)(site):
            tell(f"{interface}, {region}, {count} files, {step}: {seconds:.2f} s")
            seconds_by_step[f"{interface}: {step}"] = seconds
    return seconds_by_step


def verdict(timings: dict[str, Timing], round_trip_ms: int) -> str:
    findings = []
    if timings["far"].ms_per_further_file - timings["near"].ms_per_further_file > WAITING_SHARE * round_trip_ms:
        findings.append("waits")
    if any(timing.grows() for timing in timings.values()):
        findings.append("grows")
    return ", ".join(findings)


def sweep(chosen: argparse.Namespace) -> None:
    use_static_keys()
    small_count = round(SMALL_FILES * chosen.scale)
    large_count = LARGER * small_count
    rows: dict[str, dict[str, Timing]] = {}
    for interface in chosen.only.split(","):
        if interface == "python" and not chosen.python:
            tell("the Python package is left out; name an interpreter that has it with --python")
            continue
        for region in REGIONS:
            small = time_steps(interface, region, small_count, chosen)
            large = time_steps(interface, region, large_count, chosen)
            for step in small:
                further_ms = 1000 * (large[step] - small[step]) / (large_count - small_count)
                rows.setdefault(step, {})[region] = Timing(small[step], large[step], further_ms)

    if chosen.json:
        settings = {"schema": 1, "files": [small_count, large_count], "round_trip_ms": chosen.round_trip}
        print(json.dumps({**settings, "steps": rows}, default=asdict))
        return
    table: dict[str, dict[str, object]] = {}
    for step, timings in rows.items():
        table[step] = {
            "near": timings["near"],
            f"at {chosen.round_trip} ms": timings["far"],
            "finding": verdict(timings, chosen.round_trip),
        }
    print(s3_options.table(f"s for {small_count} files, s for {large_count}, ms per further file", table))


if __name__ == "__main__":
    options = s3_options.parser("sweep", __doc__, EXAMPLES, INTERFACES, "the numbers of files", has_peer=False)
    options.add_argument("--python", metavar="BINARY", help="an interpreter that has the package; left out by default")
    options.add_argument("--round-trip", type=int, default=70, metavar="MS", help="to the far region (default 70)")
    sys.exit(s3_options.main(options, sweep))
