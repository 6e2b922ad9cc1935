"""load.py DIRECTORY [--expect-crashes]: works until stdin closes, and fails on any error or wrong byte.

With --expect-crashes, a round may end with EIO, and only what was synced must last. Each worker is a session of its
own, because a journal reports a loss once to each.
"""

import errno
import fcntl
import itertools
import multiprocessing
import os
import sys
from pathlib import Path

# As in machines.py, whose imports would take a second.
PATIENCE = 180


def append(directory):
    written = b""
    with (directory / "log").open("ab", buffering=0) as log, (directory / "log").open("rb") as reader:
        fcntl.flock(log, fcntl.LOCK_EX)
        for _ in range(20):
            written += (line := os.urandom(3000))
            log.write(line)
            reader.read()
        os.fsync(log.fileno())
    return {directory / "log": written}


def replace(directory):
    content = os.urandom(300_000)
    with (directory / "new").open("wb", buffering=0) as file:
        for start in range(0, len(content), 3000):
            file.write(content[start : start + 3000])
        (directory / "new").rename(directory / "final")
        os.fsync(file.fileno())
    return {directory / "final": content}


def churn(directory):
    for number in range(10):
        (directory / str(number)).mkdir()
    for entry in directory.iterdir():
        entry.rmdir()
    directory.rmdir()
    return {}


def work(home, one_round, stop, started):
    os.setsid()
    kept = {}
    for number in itertools.count():
        try:
            (directory := home / str(number)).mkdir(parents=True)
            kept |= one_round(directory)
        except OSError as error:
            # With journals, a crash may also take away the directory of this round.
            if "--expect-crashes" not in sys.argv or error.errno not in [errno.EIO, errno.ENOENT, errno.ESTALE]:
                raise
        else:
            started.set()
            if stop.wait(0.01):
                break
    for path, content in kept.items():
        assert path.read_bytes() == content, path


if __name__ == "__main__":
    stop, workers = multiprocessing.Event(), []
    for number, one_round in enumerate([append, replace, churn] * 2):
        home, started = Path(sys.argv[1], f"load-{os.getpid()}-{number}"), multiprocessing.Event()
        workers.append(multiprocessing.Process(target=work, args=(home, one_round, stop, started), daemon=True))
        workers[-1].start()
        assert started.wait(PATIENCE)
    print("running", flush=True)
    sys.stdin.read()
    stop.set()
    for worker in workers:
        worker.join()
    sys.exit(any(worker.exitcode for worker in workers))
