"""Runs commands and daemons. Nothing here stops them: they end with the process namespace of the measurement."""

import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path


class Failed(Exception):
    """A file system has not started, or has not done its work."""


def run(*command, timeout=120, cwd=None):
    """Returns the output of a command that must succeed."""
    command = [str(word) for word in command]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=timeout, cwd=cwd)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(str(error)) from error
    if done.returncode != 0:
        raise Failed(f"`{' '.join(command)}` ended with {done.returncode}: {done.stderr.strip()[-500:]}")
    return done.stdout


def start(log, *command):
    """Starts a daemon whose output goes to the file `log`, and returns its process."""
    with open(log, "a") as output:
        return subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=output, stderr=output)


def wait_for(what, is_ready, timeout=120):
    """Waits until `is_ready` returns something true instead of failing."""
    deadline, reason = time.monotonic() + timeout, ""
    while time.monotonic() < deadline:
        try:
            if is_ready():
                return
        except Failed as error:
            reason = f": {error}"
        time.sleep(0.2)
    raise Failed(f"waited {timeout} s for {what}{reason}")


def tell(text):
    print(text, file=sys.stderr, flush=True)


def isolate(chosen):
    """Runs this program again as the first process of new namespaces, whose end stops all daemons and drops all mounts."""
    folder = Path(tempfile.mkdtemp(prefix="peers-", dir=chosen.folder.resolve()))
    namespaces = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    inside = subprocess.Popen([*namespaces, sys.executable, "-B", *sys.argv, "--inside", folder])
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: inside.kill())
    status = inside.wait()
    if status > 0:
        tell(f"the logs are in {folder}; remove it when you have read them")
        return status
    # After a signal the daemons may still be writing.
    wait_for(f"{folder} to go", lambda: shutil.rmtree(folder, ignore_errors=True) or not folder.exists())
    return 130 if status < 0 else 0
