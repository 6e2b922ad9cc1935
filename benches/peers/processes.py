"""Runs commands and daemons. Nothing here stops them: they end with the process namespace of the comparison."""

import subprocess
import time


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
    """Starts a daemon whose output goes to the file `log`."""
    with open(log, "a") as output:
        subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=output, stderr=output)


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
