"""The short life of cli/tests/lifetime, as a test that runs beside the others."""

import os
import subprocess
import sys

import pytest


# Each step has its own limit, and names where it hangs.
@pytest.mark.timeout(0)
def test_short_life(tmp_path):
    """Its steps are a clone, new keys, a restart, a crash, a full quota, a rollback and a scrub: see --plan."""
    # A process of its own, because a life takes over SIGALRM and SIGTERM.
    command = [sys.executable, "-B", "-m", "lifetime", "--short", "--seed", "6", "--logs", tmp_path]
    variables = os.environ | {"GLOBALFS_WORKERS": "8", "TMPDIR": str(tmp_path)}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
