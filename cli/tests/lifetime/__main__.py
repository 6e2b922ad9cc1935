"""Plays lives one after the other, and sums up how they failed."""

import argparse
import os
import random
import shlex
import shutil
import signal
import sys
import tempfile
import textwrap
import time
from collections import defaultdict
from pathlib import Path

from . import commands, plan
from .cluster import Cluster
from .enrolled import EnrolledCluster
from .life import Life
from .machines import Site


def minutes(text: str) -> float:
    if not 0 < float(text) < 1e6:
        raise ValueError(text)
    return float(text)


class Numbers:
    """Such as `1-16,19`."""

    def __init__(self, text: str) -> None:
        ends = [[int(end) for end in word.split("-", 1)] for word in text.split(",") if word]
        self.text, self.ranges = text, [range(both[0], both[-1] + 1) for both in ends]

    def __contains__(self, number: object) -> bool:
        return any(number in one for one in self.ranges)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("./x lifetime", description="Plays an operator's years on real processes.")
    add = parser.add_argument
    add("minutes", nargs="?", type=minutes, help="begin new lives for so long (default: 10, or one life with --seed)")
    add("--seed", type=int, metavar="N", help="that of the first life; the others count up (default: a fresh one)")
    add("--short", action="store_true", help="fewer steps, and none that waits for a timeout")
    add("--skip", type=Numbers, default="", metavar="N,N-N", help="leave these steps out, to narrow a failure down")
    add("--plan", action="store_true", help="only print the first life's steps")
    add("--logs", type=Path, metavar="DIR", default=Path(tempfile.gettempdir(), "lifetime"), help="for failed lives")
    return parser.parse_args()


def live(binary: Path, seed: int, options: argparse.Namespace) -> Life:
    logs = options.logs.absolute() / f"{seed}{'-short' * options.short}"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    print(f"seed {seed}: its transcript is {logs}/transcript", flush=True)
    began, root = time.monotonic(), Path(tempfile.mkdtemp(prefix="lifetime-"))
    kind = EnrolledCluster if plan.begins_with_setup(seed) else Cluster
    life = Life(kind(Site(binary, root, logs)))
    try:
        plan.play(life, seed, plan.draw(seed, is_short=options.short), options.skip)
        transcript = life.site.transcript.read_text()
    finally:
        life.site.close()
        shutil.rmtree(root)
    print(f"seed {seed}: {'FAILED' if life.failures else 'passed'} after {time.monotonic() - began:.0f} s")
    for step, failure in life.failures:
        print(f"  in step {step}: {textwrap.indent(str(failure), '    ').lstrip()}")
    if life.failures:
        last = transcript.partition(" FAILED: ")[0].splitlines()[-16:-1]
        print("  before the first failure:", *(f"    {line[:200]}" for line in last), sep="\n")
        print(f"  to repeat it: {repetition(binary, seed, options)}", flush=True)
    else:
        shutil.rmtree(logs)
    return life


def repetition(binary: Path, seed: int, options: argparse.Namespace) -> str:
    skip = f" --skip {options.skip.text}" if options.skip.text else ""
    return f"GLOBALFS_BINARY={shlex.quote(str(binary))} ./x lifetime --seed {seed}{' --short' * options.short}{skip}"


def main() -> int:
    options = parse()
    seed = random.randrange(10**9) if options.seed is None else options.seed
    if options.plan:
        print(*(f"{n} {name}" for n, name in enumerate(plan.draw(seed, is_short=options.short))), sep="\n")
        return 0
    binary = Path(os.environ["GLOBALFS_BINARY"]).absolute()
    problems = commands.problems(binary)
    deadline = time.monotonic() + 60 * (options.minutes or (10 if options.seed is None else 0))
    seeds: defaultdict[str, list[int]] = defaultdict(list)
    unreached, passed, failed = commands.played(), 0, 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_interrupted = False
    try:
        while passed + failed == 0 or time.monotonic() < deadline:
            life = live(binary, seed, options)
            for kind in {f"{one.rule.value}: {one.kind}, in {step.split()[1]}" for step, one in life.failures}:
                seeds[kind].append(seed)
            unreached -= life.site.played
            passed, failed, seed = passed + (not life.failures), failed + bool(life.failures), seed + 1
    except KeyboardInterrupt:
        is_interrupted = True
    if passed + failed > 1 and unreached:
        print(f"no life has reached: {', '.join(sorted(unreached))}")
    for kind, some in sorted(seeds.items()):
        print(f"{kind}\n    seeds {', '.join(map(str, some))}: {repetition(binary, some[0], options)}")
    print(*problems, f"lives: {passed} passed, {failed} failed", sep="\n")
    return 130 if is_interrupted else int(bool(failed or problems))


if __name__ == "__main__":
    sys.exit(main())
