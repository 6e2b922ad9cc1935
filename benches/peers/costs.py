#!/usr/bin/env python3
"""Writes a table of costs for `globalfs bench geo` that includes history and the backup.

`globalfs bench calibrate` measures the cores, the network and the disk. What a replica spends on RocksDB, history and the
backup shows only in a whole cluster, so this takes it from the measurements of `./x peers updates`. Needs root, and an idle machine.
"""

import argparse
import re
import sys
import tomllib
from pathlib import Path

import s3_options
import updates
from processes import Failed, run, tell

EXAMPLES = """examples:
  ./x peers costs --out calibration.toml            for `globalfs bench geo --calibration`
  ./x peers costs --out benches/calibration.toml    renews the built-in table"""

# An overwrite truncates the file, and then writes it.
UPDATES_PER_OVERWRITE = 2

# Microseconds of CPU per update, by update and process.
Times = dict[tuple[str, str], float]


def measure(is_protected: bool, chosen: argparse.Namespace) -> Times:
    times = {}
    for update, column, figure in updates.take_turns(is_protected, chosen):
        tell(f"{update}, {'with' if is_protected else 'without'} history and backup, {column}: {figure:,.0f}")
        times[update, column.removesuffix(", µs")] = figure
    return times


def with_costs(table: str, costs: dict[str, float]) -> str:
    """Replaces the values of these keys, each of which the table has once."""
    for key, cost in costs.items():
        table, count = re.subn(rf"(?m)^{key} = .*$", f"{key} = {max(cost, 0):.2f}", table)
        if count != 1:
            raise Failed(f"the table of `globalfs bench calibrate` has {count} values named {key}, instead of one")
    return table


def write_table(chosen: argparse.Namespace) -> None:
    base = chosen.inside / "calibration.toml"
    table = run(chosen.globalfs, "bench", "calibrate", "--disk", chosen.inside, "--out", base)
    execute = tomllib.loads(table)["cpu_us"]["execute"]
    plain = measure(False, chosen)
    protected = measure(True, chosen)

    # A learner does little but execute and store updates, and the lab charges their execution separately.
    create, rename, unlink = (protected[update, "learner"] - execute for update in ("create", "rename", "unlink"))
    other = protected["overwrite", "learner"] / UPDATES_PER_OVERWRITE - execute
    # History costs every replica the same, and only the primary feeds the backup.
    added = {process: protected["create", process] - plain["create", process] for process in ("primary", "learner")}
    backup = added["primary"] - added["learner"]

    costs = {"create": create, "mkdir": create, "rename": rename, "unlink": unlink, "chmod": other, "store_update": other}
    chosen.out.write_text(with_costs(table, costs | {"backup": backup}))
    print(chosen.out)


if __name__ == "__main__":
    options = s3_options.parser("costs", __doc__, EXAMPLES, (), "the number of files", has_peer=False)
    options.add_argument("--out", type=Path, required=True, metavar="FILE", help="for the table")
    options.set_defaults(before=None)
    sys.exit(s3_options.main(options, write_table))
