#!/usr/bin/env python3
"""Runs the measurements of `./x peers` with this version and an earlier one, and marks every row that is over 15 % slower.

The versions take turns, and the medians count. Needs root, and an idle machine.
Exit code 10 if a row is marked, and 1 if a measurement has failed.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

import s3_options
from processes import Failed, tell

EXAMPLES = """examples:
  ./x peers regressions --before /usr/bin/globalfs                             all measurements; takes hours
  ./x peers regressions --before /usr/bin/globalfs contents --only pictures    one, with options of its own"""

SLOWDOWN_MAX = 1.15
EXIT_SLOWER = 10


@dataclass
class Labels:
    """Patterns for the labels of a measurement's times and rates. Its other figures, such as sizes, are not compared."""

    times: str = r", (s|ms|µs)( :|$)"
    rates: str = r"per second|/s\b"


# A label is the path to a figure in the measurement's JSON, joined by " : ". `compare` is `./x peers` itself.
MEASUREMENTS = {
    "compare": Labels(times="^far :", rates="^near :"),
    "contents": Labels(times=" : seconds$"),
    "cores": Labels(times=" : cpu_seconds$", rates=" : mib_per_second$"),
    "updates": Labels(),
    "history": Labels(),
    "gateways": Labels(),
    "access": Labels(),
    "lines": Labels(rates=" : (catching up|cache node|copies)$"),
    "tunnel": Labels(),
    "scale": Labels(times=" : s$", rates=" : per CPU second$"),
}

# The figures of all runs, by label.
Samples = dict[str, list[float]]


@dataclass
class Row:
    before: float
    now: float
    # The time that this version takes, over that of the earlier one. None if that would divide by zero.
    slowdown: float | None
    is_slower: bool

    def cells(self) -> dict[str, str]:
        slowdown = "" if self.slowdown is None else f"{self.slowdown:.2f}"
        mark = " **slower**" if self.is_slower else ""
        return {"before": f"{self.before:,.2f}", "now": f"{self.now:,.2f}", "time, now over before": slowdown + mark}


def figures(report: object, path: tuple[str, ...] = ()) -> Iterator[tuple[str, float]]:
    """Each number in a report with its label, except for those of JuiceFS."""
    if isinstance(report, dict):
        for key, value in report.items():
            if key != "JuiceFS":
                yield from figures(value, (*path, key))
    elif isinstance(report, list):
        for value in report:
            yield from figures(value, path)
    elif isinstance(report, (int, float)):
        yield " : ".join(path), report


def compare(labels: Labels, before: Samples, now: Samples) -> dict[str, Row]:
    if unpaired := before.keys() ^ now.keys():
        raise Failed(f"only one version has these figures: {'; '.join(sorted(unpaired))}")

    rows = {}
    for label, samples in now.items():
        old = statistics.median(before[label])
        new = statistics.median(samples)
        if re.search(labels.times, label):
            numerator, denominator = new, old
        elif re.search(labels.rates, label):
            numerator, denominator = old, new
        else:
            continue
        slowdown = numerator / denominator if denominator else None
        rows[label] = Row(old, new, slowdown, numerator > denominator * SLOWDOWN_MAX)

    if not rows:
        raise Failed("it has reported no time and no rate")
    return rows


def run_once(name: str, binary: Path, chosen: argparse.Namespace) -> object:
    script = Path(__file__).with_name(f"{name}.py")
    fixed = ["--only", "globalfs", "--runs", "1"] if name == "compare" else ["--server", chosen.server]
    command: list[str | Path] = [sys.executable, "-B", script, "--globalfs", binary, "--json", *fixed, *chosen.options]

    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        raise Failed(f"it ended with {done.returncode} for {binary}")
    return json.loads(done.stdout)


def take_turns(name: str, chosen: argparse.Namespace) -> dict[str, Row]:
    before: Samples = {}
    now: Samples = {}
    turns = [(chosen.before, before), (chosen.globalfs, now)]
    for number in range(chosen.runs):
        for binary, samples in turns:
            tell(f"{name} [{number + 1}/{chosen.runs}] {binary}")
            for label, figure in figures(run_once(name, binary, chosen)):
                samples.setdefault(label, []).append(figure)
        # A machine that gets slower must not always be slower for the same version.
        turns.reverse()
    return compare(MEASUREMENTS[name], before, now)


def parse_options() -> argparse.Namespace:
    options = argparse.ArgumentParser(
        prog="./x peers regressions",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = options.add_argument
    add("--globalfs", type=Path, required=True, help=argparse.SUPPRESS)
    add("--server", type=Path, required=True, help=argparse.SUPPRESS)
    add("--before", type=s3_options.executable, required=True, metavar="BINARY", help="the previous release")
    add("--runs", type=int, default=3, metavar="N", help="of each version (default 3)")
    add("--json", action="store_true", help="print one JSON object")
    add("measurement", nargs="?", choices=MEASUREMENTS, help="only this one; compare is that of ./x peers itself")
    add("options", nargs=argparse.REMAINDER, help="go to that measurement")

    chosen = options.parse_args()
    if chosen.runs < 1:
        options.error("--runs must be at least 1")
    if {"-h", "--help", "--json", "--before"} & set(chosen.options):
        options.error("--help, --json and --before go before the name of the measurement")
    return chosen


def main() -> int:
    chosen = parse_options()
    tables = {}
    problems = []
    for name in [chosen.measurement] if chosen.measurement else MEASUREMENTS:
        try:
            tables[name] = take_turns(name, chosen)
        except Failed as error:
            problems.append(f"the measurement {name} has failed: {error}")

    if chosen.json:
        print(json.dumps({"schema": 1, "measurements": tables, "problems": problems}, default=asdict))
    else:
        for name, rows in tables.items():
            print(s3_options.table(name, {label: row.cells() for label, row in rows.items()}), end="\n\n")

    if problems:
        tell("\n".join(problems))
        return 1
    return EXIT_SLOWER if any(row.is_slower for rows in tables.values() for row in rows.values()) else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
