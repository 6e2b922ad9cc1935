"""The command line and the output of the measurements that use an S3 server."""

import argparse
import os
import shutil
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from processes import Failed, isolate, run, tell


def executable(text: str) -> Path:
    if not os.access(text, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return Path(text).resolve()


def parser(
    name: str, about: str, examples: str, workloads: Collection[str], scaled: str, has_peer: bool = True
) -> argparse.ArgumentParser:
    def some_workloads(text: str) -> str:
        for one in text.split(","):
            if one not in workloads:
                raise argparse.ArgumentTypeError(f"there is no workload {one!r}; choose from {', '.join(workloads)}")
        return text

    options = argparse.ArgumentParser(
        prog=f"./x peers {name}",
        description=about,
        epilog=examples,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = options.add_argument
    add("--globalfs", type=lambda text: Path(text).resolve(), required=True, help=argparse.SUPPRESS)
    add("--server", type=Path, required=True, help=argparse.SUPPRESS)
    if has_peer:
        add("--juicefs", type=executable, default=shutil.which("juicefs"), metavar="BINARY", help="left out by default")
    if workloads:
        add("--only", type=some_workloads, default=",".join(workloads), metavar="NAMES", help="some of %(default)s")
    add("--scale", type=float, default=1, metavar="X", help=f"multiplies {scaled} (default 1)")
    add("--folder", type=Path, default="/var/tmp", metavar="DIR", help="on the disk to use (default /var/tmp)")
    if workloads:
        add("--json", action="store_true", help="print one JSON object")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    return options


def with_https(options: argparse.ArgumentParser) -> argparse.ArgumentParser:
    options.add_argument("--https", action="store_true", help="reach the S3 server through TLS, as clouds are")
    return options


def table(title: str, rows: Mapping[str, Mapping[str, object]]) -> str:
    columns = list(dict.fromkeys(column for cells in rows.values() for column in cells))
    lines = [[title, *columns], ["---"] * (len(columns) + 1)]
    lines += [[row, *(str(cells.get(column, "")) for column in columns)] for row, cells in rows.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main(options: argparse.ArgumentParser, measure: Callable[[argparse.Namespace], None]) -> int:
    """Runs `measure` in namespaces of its own, and returns the exit code."""
    chosen = options.parse_args()
    if not 0.1 <= chosen.scale <= 10:
        options.error("--scale must be 0.1 to 10")
    if not chosen.folder.is_dir():
        options.error(f"--folder {chosen.folder} is not a directory")
    if os.geteuid() != 0:
        options.error("namespaces and mounts need root")
    if not chosen.inside:
        return int(isolate(chosen))
    try:
        run("ip", "link", "set", "lo", "up")
        measure(chosen)
    except (Failed, OSError) as error:
        tell(f"the measurement failed: {error}")
        return 1
    return 0
