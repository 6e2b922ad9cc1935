#!/usr/bin/env python3
"""Measures GlobalFS beside a local file system, CephFS, GlusterFS and JuiceFS, in one run on this machine.

Needs root. Everything runs in namespaces of its own, and is gone afterwards. The tables go to standard output.
"""

import argparse
import json
import os
import shutil
import statistics
import sys
import threading
from pathlib import Path

from network import connect_far_site
from processes import Failed, isolate, tell, wait_for
from systems import SYSTEMS, Setting
from workloads import FAR_SECONDS_MAX, Far, Near, settle_disk

EXAMPLES = """examples:
  ./x peers                                    about three quarters of an hour
  ./x peers --juicefs ~/bin/juicefs --json
  ./x peers --only globalfs,glusterfs --site near --runs 1"""

# At the far site a command that lasts longer than this waits for the line, so the next file system may start.
HEAD_START = 2


def options():
    parser = argparse.ArgumentParser(
        prog="./x peers", description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--globalfs", type=Path, required=True, metavar="BINARY", help=argparse.SUPPRESS)
    add("--juicefs", type=Path, default=shutil.which("juicefs"), metavar="BINARY", help="without one it is left out")
    add("--only", type=lambda names: names.split(","), metavar="NAMES", help=f"some of {','.join(SYSTEMS)}")
    add("--site", choices=["near", "far"], help="only this table")
    add("--round-trip", type=int, default=140, metavar="MS", help="to the far site (default 140)")
    add("--runs", type=int, default=3, metavar="N", help="turns at the near site; the median counts (default 3)")
    add("--scale", type=float, default=1, metavar="X", help="multiplies times and numbers of files (default 1)")
    add("--folder", type=Path, default="/var/tmp", metavar="DIR", help="on the disk to use (default /var/tmp)")
    add("--json", action="store_true", help="one JSON object with every run")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    chosen.only = chosen.only or [name for name in SYSTEMS if name != "juicefs" or chosen.juicefs]
    for name in chosen.only:
        if name not in SYSTEMS:
            parser.error(f"there is no file system {name!r}; choose from {', '.join(SYSTEMS)}")
        if not shutil.which(SYSTEMS[name][1]):
            parser.error(f"{name} needs the program {SYSTEMS[name][1]}; install it, or leave it out with --only")
    if "juicefs" in chosen.only and not (chosen.juicefs and os.access(chosen.juicefs, os.X_OK)):
        parser.error("name the program of JuiceFS with --juicefs")
    if chosen.runs < 1 or not 0.01 <= chosen.scale <= 100 or not 1 <= chosen.round_trip <= 1000:
        parser.error("--runs must be at least 1, --scale 0.01 to 100, and --round-trip 1 to 1000")
    if not chosen.folder.is_dir():
        parser.error(f"--folder {chosen.folder} is not a directory")
    if os.geteuid() != 0:
        parser.error("namespaces and mounts need root")
    return chosen


class Results:
    """Figures by site, row and file system, and what has failed."""

    def __init__(self):
        self.sites, self.problems = {}, []

    def add(self, site, row, system, figure):
        self.sites.setdefault(site, {}).setdefault(row, {}).setdefault(system.name, []).append(figure)

    def attempt(self, what, work):
        try:
            work()
        except (Failed, OSError) as error:
            self.problems.append(f"{what}: {error}")
            tell(self.problems[-1])


def measure_near(systems, near, runs, results):
    """The file systems take turns at each workload, so that a change of the machine's speed hits all of them."""
    turns = [(workload, system) for _ in range(runs) for workload in near.workloads for system in systems]
    for number, (workload, system) in enumerate(turns):
        what = f"{system.name}, {workload.__name__.replace('_', ' ')}"
        tell(f"near [{number + 1}/{len(turns)}] {what}")

        def work():
            ours, theirs = system.near / f"turn-{number}", system.neighbour / f"turn-{number}"
            ours.mkdir()
            wait_for(f"{theirs} to appear", theirs.is_dir)
            settle_disk()
            for row, rate in workload(ours, theirs):
                results.add("near", row, system, rate)

        results.attempt(what, work)


def measure_far(systems, far, results):
    name = {system.name: f"far-{number}" for number, system in enumerate(systems)}
    for system in systems:
        own = name[system.name]
        results.attempt(system.name, lambda: far.prepare(system.near / own, system.far / own))

    def measure(row, system):
        script, directory = far.commands[row], system.far / name[system.name]
        what = f"{system.name}, {row}"
        results.attempt(what, lambda: results.add("far", row, system, far.measure(script, directory)))

    for number, row in enumerate(far.commands):
        tell(f"far [{number + 1}/{len(far.commands)}] {row}")
        threads = [threading.Thread(target=measure, args=(row, system)) for system in systems]
        for thread in threads:
            thread.start()
            thread.join(HEAD_START)
        for thread in threads:
            thread.join()
    for system in systems:
        results.attempt(system.name, lambda: far.check(system.near / name[system.name]))


def table(heading, rows, systems):
    def cell(figures):
        if not figures:
            return "failed"
        median = statistics.median(figures)
        if median == FAR_SECONDS_MAX:
            return f"over {median}"
        return f"{median:,.0f}" if median >= 10 else f"{median:.2f}"

    lines = [[heading] + [system.name for system in systems], ["---"] * (len(systems) + 1)]
    lines += [[row] + [cell(figures.get(system.name)) for system in systems] for row, figures in rows.items()]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def compare(chosen):
    at_far_site, systems, results = connect_far_site(chosen.round_trip / 1000), [], Results()
    binaries = chosen.globalfs.resolve(), chosen.juicefs and chosen.juicefs.resolve()
    for name in (name for name in SYSTEMS if name in chosen.only):
        tell(f"starting {name}")
        setting = Setting(chosen.inside / name, *binaries, chosen.round_trip, at_far_site)
        setting.folder.mkdir()
        results.attempt(name, lambda: systems.extend(SYSTEMS[name][0](setting)))
    sources = chosen.inside / "sources"
    if chosen.site != "far":
        measure_near(systems, Near(sources, binaries[0], chosen.scale), chosen.runs, results)
    far = Far(sources, chosen.scale)
    if chosen.site != "near":
        measure_far(systems, far, results)

    versions = {system.name: system.version for system in systems}
    if chosen.json:
        settings = {"round_trip_ms": chosen.round_trip, "scale": chosen.scale, "versions": versions}
        print(json.dumps({"schema": 1, **settings, **results.sites, "problems": results.problems}))
    else:
        headings = {"near": "near: files per second", "far": f"{far.files} files, {chosen.round_trip} ms away: seconds"}
        for site, rows in results.sites.items():
            print(table(headings[site], rows, systems))
        print("; ".join(dict.fromkeys(versions.values())))
    return 1 if results.problems else 0


if __name__ == "__main__":
    arguments = options()
    sys.exit(compare(arguments) if arguments.inside else isolate(arguments))
