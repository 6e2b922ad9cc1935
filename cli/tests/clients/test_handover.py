"""A mount outlives its worker process: in a reload, and after a crash."""

import errno
import fcntl
import json
import mmap
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import machines
import pytest
from machines import (
    BINARY,
    MIB,
    PATIENCE,
    SHORT_TIMEOUT,
    eventually,
    fails,
    files_with,
    run,
    soon,
)

pytestmark = pytest.mark.long

CONTENT = os.urandom(5 * MIB)
LOAD = Path(__file__).with_name("load.py")


def process_of(point):
    return json.loads(os.getxattr(point, "system.globalfs.process"))


def reload(point):
    """Starts no child process, which would close this one's files and so flush them."""
    eventually("the worker", lambda: process_of(point)["is_settled"])
    before = json.loads(os.getxattr(point, "system.globalfs.reload"))
    eventually("the reload", lambda: process_of(point)["is_settled"])
    assert process_of(point)["generation"] == before["generation"] + 1, process_of(point)


def has_ended(process):
    states = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in os.listdir(f"/proc/{process}/task"):
            with suppress(FileNotFoundError, ProcessLookupError):
                states.append(Path(f"/proc/{process}/task/{thread}/stat").read_text().rpartition(") ")[2][0])
    return set(states) <= {"Z", "X"}


def kill(worker):
    """A request that the dying process still takes could fail."""
    os.kill(worker, signal.SIGKILL)
    eventually("the worker's end", lambda: has_ended(worker))


def crash(point):
    kill(process_of(point)["pid"])
    eventually("the next worker", lambda: process_of(point)["is_settled"])


def is_locked(path, lock):
    with path.open("r+") as file:
        try:
            lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@contextmanager
def loaded(directory, *options):
    load = subprocess.Popen([sys.executable, LOAD, directory, *options], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert load.stdout.readline()
        yield
    finally:
        load.stdin.close()
    assert load.wait(PATIENCE) == 0


@pytest.fixture
def path(cluster):
    return cluster.subvolume()


@pytest.fixture(params=["resend", "no resend"])
def kernel(request, monkeypatch):
    if request.param == "no resend":
        monkeypatch.setenv("GLOBALFS_TEST_NO_RESEND", "1")


@pytest.mark.parametrize("durability", ["call", "fsync"])
def test_no_call_fails_during_reloads(cluster, path, kernel, durability):
    with cluster.mounting(f"subdir={path},durability={durability}") as point, loaded(point):
        for _ in range(3):
            reload(point)
            time.sleep(0.3)


@pytest.mark.parametrize("durability", ["call", "fsync"])
def test_crashes_under_load_lose_nothing_in_silence(cluster, path, kernel, durability):
    with cluster.mounting(f"subdir={path},durability={durability}") as point, loaded(point, "--expect-crashes"):
        for _ in range(3):
            crash(point)
            time.sleep(0.3)


@pytest.mark.parametrize("replace", [reload, crash])
def test_locks_removed_files_listings_and_snapshots_stay(cluster, path, replace):
    far = cluster.mounted(path)
    for name in ["flock", "lockf", "removed", "past"]:
        (far / name).write_bytes(CONTENT)
    (far / "old").mkdir()
    for number in range(300):
        (far / "old" / f"{number:0200}").touch()
    cluster.command("snapshot", "create", "/", far.name)
    with cluster.mounting(f"subdir={path},cache_size=0") as point:
        files = {name: (point / name).open("r+b") for name in ["flock", "lockf", "removed"]}
        past = (point / ".snapshots" / far.name / "past").open("rb")
        fcntl.flock(files["flock"], fcntl.LOCK_EX)
        fcntl.lockf(files["lockf"], fcntl.LOCK_EX, 10, 5)
        (point / "removed").unlink()
        # A directory that is moved elsewhere gets a second number.
        old = os.open(point / "old", os.O_PATH)
        (far / "old").rename(far / "new")
        eventually("the move", (point / "new").exists)
        listing = os.scandir(point / "new")
        names = [next(listing).name]
        for _ in range(2):
            replace(point)
        assert is_locked(far / "flock", fcntl.flock) and is_locked(far / "lockf", fcntl.lockf)
        assert sorted(names + [entry.name for entry in listing]) == sorted(os.listdir(far / "new"))
        os.mkdir("inside", dir_fd=old)
        os.close(old)
        # By now the group has heard from the new process what is open.
        time.sleep(3)
        assert files["removed"].read() == past.read() == CONTENT
        for file in [past, *files.values()]:
            file.close()
        soon("the locks' release", lambda: not is_locked(far / "flock", fcntl.flock), 100)
        assert not is_locked(far / "lockf", fcntl.lockf)


def test_unflushed_data_mappings_and_a_transaction_pass_a_reload(cluster, path):
    with cluster.mounting(f"subdir={path}") as point:
        database = sqlite3.connect(point / "database")
        database.executescript("pragma journal_mode=wal; create table t(n)")
        database.execute("insert into t values (1)")
        with (point / "file").open("w+b", buffering=0) as file:
            file.write(CONTENT)
            with mmap.mmap(file.fileno(), 0) as mapped:
                mapped[:3] = b"abc"
                reload(point)
                mapped[3:6] = b"def"
            file.write(CONTENT)
        database.commit()
        database.close()
    assert cluster.mounted(f"{path}/file").read_bytes() == b"abcdef" + CONTENT[6:] + CONTENT
    assert run("sqlite3", cluster.mounted(f"{path}/database"), "select n from t").stdout == "1\n"


def test_only_handles_that_have_lost_data_fail_after_a_crash(cluster, path):
    with cluster.mounting(f"subdir={path}") as point:
        synced, dirty = (os.open(point / name, os.O_CREAT | os.O_WRONLY) for name in ["synced", "dirty"])
        for file in [synced, dirty]:
            os.write(file, CONTENT)
            os.fsync(file)
        os.write(dirty, b"lost")
        for replace in [crash, reload]:
            replace(point)
            with fails(errno.EIO):
                os.write(dirty, b"behind a gap")
            with fails(errno.EIO):
                os.fsync(dirty)
        assert (point / "dirty").read_bytes() == CONTENT
        with fails(errno.EIO):
            os.close(dirty)
        os.write(synced, CONTENT[::-1])
        os.close(synced)
    assert cluster.mounted(f"{path}/synced").read_bytes() == CONTENT + CONTENT[::-1]


@pytest.mark.parametrize("replace", [reload, crash])
def test_close_still_waits_for_the_copies_of_what_the_previous_worker_committed(cluster, path, replace):
    content = os.urandom(MIB // 16)
    cluster.command("data", "set", path, "--regions", "eu,ap")
    with cluster.mounting(f"subdir={path},deadline={SHORT_TIMEOUT}s") as point:
        unchanged, changed = (os.open(point / name, os.O_CREAT | os.O_WRONLY) for name in ["unchanged", "changed"])
        os.fsync(unchanged)
        with cluster.with_full_bucket():
            # The blob is older than --sync, so it was not copied before its commit.
            os.write(changed, content)
            os.fsync(changed)
            cluster.command("data", "set", path, "--regions", "eu,ap", "--sync", "1", "--no-check")
            os.write(changed, b"tail")
            # A reader's close commits the data, and waits for no copy.
            (point / "changed").read_bytes()
            replace(point)
            replace(point)
            os.close(unchanged)
            with fails(errno.ENOSPC):
                os.close(os.dup(changed))
        os.close(changed)
    assert files_with(content[:100], cluster.root / "buckets/ap")


def test_a_program_is_stopped_before_it_builds_on_a_lost_journal(cluster, path):
    with cluster.mounting(f"subdir={path},durability=fsync") as point:
        node = cluster.nodes["eu-1"][1]
        (point / "original").write_text("data")
        run(BINARY, "sync", point)
        # A new mount's journal may take some seconds to answer changes without its group.
        for number in range(200):
            time.sleep(0.02)
            (point / str(number)).mkdir()
        node.send_signal(signal.SIGSTOP)
        try:
            (point / "compressed").write_text("data")
            kill(process_of(point)["pid"])
        finally:
            node.send_signal(signal.SIGCONT)
        with fails(errno.EIO):
            (point / "original").unlink()
        assert (point / "original").read_text() == "data"
        (point / "compressed").write_text("again")


def test_the_kernel_keeps_nothing_that_changed_while_no_worker_ran(cluster, path):
    far = cluster.mounted(path)
    (far / "file").write_text("old")
    with cluster.mounting(f"subdir={path}") as point, (point / "file").open() as file:
        assert [os.fstat(file.fileno()).st_size for _ in range(3)] == [3] * 3
        worker = process_of(point)["pid"]
        os.kill(worker, signal.SIGSTOP)
        (far / "file").write_text("newer")
        kill(worker)
        os.listdir(point)
        assert os.fstat(file.fileno()).st_size == 5 and file.read() == "newer"


def test_a_worker_that_dies_while_it_waits_for_a_page_is_replaced(cluster, path):
    """Some of these crashes leave a thread in the kernel, until the next worker has answered a read."""
    cluster.mounted(f"{path}/file").write_bytes(CONTENT)
    with cluster.mounting(f"subdir={path}") as point:
        loops = ["dd if=file of=/dev/null bs=4M iflag=nocache", "dd if=/dev/zero of=file bs=4k count=20 conv=notrunc"]
        programs = [subprocess.Popen(["sh", "-c", f"while :; do {one} status=none; done"], cwd=point) for one in loops]
        try:
            for _ in range(8):
                time.sleep(0.3)
                crash(point)
        finally:
            for program in programs:
                program.kill()
                program.wait()
        assert (point / "file").read_bytes()[MIB:] == CONTENT[MIB:]


def test_an_unmount_between_two_workers_ends_the_keeper(cluster, path):
    with cluster.mounting(f"subdir={path}") as point:
        os.kill(process_of(point)["pid"], signal.SIGKILL)
        run("umount", "--no-canonicalize", "--lazy", point)
        assert cluster.processes[-1].wait(PATIENCE) == 0


def open_file(pid, descriptor):
    try:
        return Path(f"/proc/{pid}/fd/{descriptor}").readlink()
    except FileNotFoundError:
        return None


def test_a_waiter_gets_its_lock_from_the_next_worker(cluster, path):
    with cluster.mounting(f"subdir={path}") as point, cluster.mounted(f"{path}/lock").open("w") as holder:
        fcntl.flock(holder, fcntl.LOCK_EX)
        waiter = subprocess.Popen(["flock", point / "lock", "true"])
        eventually("the waiter", lambda: open_file(waiter.pid, 3) == point / "lock")
        for replace in [reload, crash, reload]:
            replace(point)
        assert waiter.poll() is None
        fcntl.flock(holder, fcntl.LOCK_UN)
        soon("the waiter's end", lambda: waiter.poll() is not None, 300)
        assert waiter.returncode == 0


def test_a_reload_takes_the_installed_program_or_says_why_not(cluster, path, tmp_path, monkeypatch):
    installed = tmp_path / "globalfs"

    def install(program):
        installed.unlink(missing_ok=True)
        installed.symlink_to(program)

    install(BINARY)
    monkeypatch.setattr(machines, "BINARY", installed)
    with cluster.mounting(f"subdir={path}") as point, loaded(point):
        for program, message in [
            ("/none", "No such file"),
            ("/bin/false", "cannot take over"),
            ("/bin/true", "failed"),
        ]:
            install(program)
            assert message in run(BINARY, "reload", point, code=1).stderr
        install(shutil.copy(BINARY, tmp_path / "newer"))
        config = point.with_name("cluster.toml")
        config.rename(tmp_path / "away")
        assert "cluster.toml" in run(BINARY, "reload", point, code=1).stderr
        (tmp_path / "away").rename(config)
        [reloaded] = json.loads(run(BINARY, "reload", point, "--json").stdout)["mounts"]
        assert Path(f"/proc/{reloaded['pid']}/exe").samefile(tmp_path / "newer")
        with fails(errno.EPERM):
            os.getxattr(next(point.iterdir()), "system.globalfs.reload")


def test_a_reload_is_refused_while_data_cannot_be_committed_and_a_crash_needs_no_node(cluster, path):
    with cluster.mounting(f"subdir={path},deadline={SHORT_TIMEOUT}s") as point:
        file = os.open(point / "file", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        with cluster.without_node("eu-1"):
            crash(point)
            os.write(file, CONTENT)
            assert "cannot be committed" in run(BINARY, "reload", point, code=1).stderr
        eventually("the group", lambda: subprocess.run([BINARY, "sync", point], check=False).returncode == 0)
        os.close(file)
    assert cluster.mounted(f"{path}/file").read_bytes() == CONTENT


@pytest.mark.parametrize(("options", "code"), [("", 0), ("subdir=/eu", 1)])
def test_a_killed_keeper_ends_the_mount_whose_paths_still_resolve_unless_it_is_partial(cluster, options, code):
    with cluster.mounting(options) as point:
        worker = Path(f"/proc/{process_of(point)['pid']}/exe")
        cluster.processes[-1].kill()
        eventually("the worker's end", lambda: not worker.exists())
        run(BINARY, "explain", point / "eu", code=code)
        run("umount", point)
