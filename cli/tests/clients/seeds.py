"""The seeds of the tests that do the same random steps to GlobalFS and to a reference."""

import os
import random
import time


def seeds(quick):
    """The given ones, fresh ones for COMPARE_MINUTES, or only COMPARE_SEED. A failure's output ends with its seed."""
    if seed := os.environ.get("COMPARE_SEED"):
        chosen = [int(seed)]
    elif minutes := os.environ.get("COMPARE_MINUTES"):
        until = time.monotonic() + 60 * float(minutes)
        chosen = iter(lambda: random.randrange(10**9) if time.monotonic() < until else None, None)
    else:
        chosen = quick
    for seed in chosen:
        print(f"COMPARE_SEED={seed}")
        yield seed
