#!/usr/bin/env python3
"""Measures reads and writes of file contents beside JuiceFS, on an S3 server with 20 ms and 100 MB/s per request.

Each row runs on a new mount with empty caches, and every byte that is read is compared. Needs root. Everything runs
in namespaces of its own, and is gone afterwards.
"""

import argparse
import dataclasses
import json
import os
import shutil
import sys
from pathlib import Path

from access_patterns import WORKLOADS
from processes import Failed, isolate, run, tell
from s3_systems import Cost, GlobalFS, JuiceFS, System

EXAMPLES = """examples:
  ./x peers contents --juicefs ~/bin/juicefs       about ten minutes
  ./x peers contents --only database --scale 10 --json"""

# The costs by row and file system.
Results = dict[str, dict[str, Cost]]


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./x peers contents",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--globalfs", type=Path, required=True, help=argparse.SUPPRESS)
    add("--server", type=Path, required=True, help=argparse.SUPPRESS)
    add("--juicefs", type=Path, default=shutil.which("juicefs"), metavar="BINARY", help="left out by default")
    add("--only", default=",".join(WORKLOADS), metavar="NAMES", help="some of %(default)s")
    add("--scale", type=float, default=1, metavar="X", help="multiplies sizes and counts (default 1)")
    add("--folder", type=Path, default="/var/tmp", metavar="DIR", help="on the disk to use (default /var/tmp)")
    add("--json", action="store_true", help="print one JSON object")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    for name in chosen.only.split(","):
        if name not in WORKLOADS:
            parser.error(f"there is no workload {name!r}; choose from {', '.join(WORKLOADS)}")
    if chosen.juicefs and not os.access(chosen.juicefs, os.X_OK):
        parser.error(f"--juicefs {chosen.juicefs} is not an executable file")
    if not 0.1 <= chosen.scale <= 10:
        parser.error("--scale must be 0.1 to 10")
    if not chosen.folder.is_dir():
        parser.error(f"--folder {chosen.folder} is not a directory")
    if os.geteuid() != 0:
        parser.error("namespaces and mounts need root")
    return chosen


def table(results: Results, systems: list[System]) -> str:
    lines = [["seconds, requests, MiB", *(system.name for system in systems)], ["---"] * (len(systems) + 1)]
    lines += [[row, *(str(costs.get(system.name, "")) for system in systems)] for row, costs in results.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def compare(chosen: argparse.Namespace) -> None:
    run("ip", "link", "set", "lo", "up")
    systems: list[System] = [GlobalFS(chosen.inside, chosen.globalfs.resolve(), chosen.server)]
    if chosen.juicefs:
        systems.append(JuiceFS(chosen.inside, chosen.juicefs.resolve(), chosen.server))
    results: Results = {}
    for name in chosen.only.split(","):
        # The file systems take turns at each row, so that a change of the machine's speed affects both.
        running = {system.name: WORKLOADS[name](system, chosen.scale) for system in systems}
        while running:
            for system_name, rows in list(running.items()):
                measured = next(rows, None)
                if measured is None:
                    del running[system_name]
                    continue
                row, cost = measured
                tell(f"{system_name}, {row}: {cost}")
                results.setdefault(row, {})[system_name] = cost
    if chosen.json:
        print(json.dumps({"schema": 1, "scale": chosen.scale, "rows": results}, default=dataclasses.asdict))
    else:
        print(table(results, systems))


def main() -> int:
    chosen = options()
    if not chosen.inside:
        return int(isolate(chosen))
    try:
        compare(chosen)
    except (Failed, OSError) as error:
        tell(f"the measurement failed: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
