"""Taking single figures, and printing them as tables."""

import argparse
import json
import re
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import s3_options
from processes import Failed, run, tell

LONG_SECONDS = 3600

# Each figure with its row and column.
Figures = Iterator[tuple[str, str, float]]


def timed(work: Callable[..., object], *arguments: object) -> float:
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def long_run(*command: object) -> str:
    return str(run(*command, timeout=LONG_SECONDS))


def expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise Failed(f"found {found} instead of {wanted} {what}")


def peak_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def compare[Subject](chosen: argparse.Namespace, parts: Mapping[str, Callable[[Subject], Figures]], subject: Subject) -> None:
    tables: dict[str, dict[str, dict[str, float]]] = {}
    for part in chosen.only.split(","):
        for row, column, figure in parts[part](subject):
            tell(f"{column}, {row}: {figure:,.2f}")
            tables.setdefault(part, {}).setdefault(row, {})[column] = round(figure, 2 if figure < 100 else None)
    if chosen.json:
        print(json.dumps({"schema": 1, "scale": chosen.scale, **tables}))
    else:
        print("\n\n".join(s3_options.table(part, rows) for part, rows in tables.items()))
