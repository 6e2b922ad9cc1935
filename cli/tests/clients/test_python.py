"""The Python package."""

import errno
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pandas
import pyarrow.parquet
import pytest
from child import work
from fsspec.tests import abstract
from machines import BINARY, MIB, PATIENCE, SHORT_TIMEOUT, run


@pytest.fixture(scope="module")
def options(cluster):
    options = {"config": str(cluster.machine("client.eu") / "cluster.toml"), "region": "eu"}
    yield options
    fsspec.filesystem("globalfs", **options).disconnect()


@pytest.fixture
def fs(options):
    return fsspec.filesystem("globalfs", **options)


@pytest.fixture
def far(cluster):
    far = fsspec.filesystem("globalfs", config=cluster.machine("client.us") / "cluster.toml", region="us")
    yield far
    far.disconnect()


@pytest.fixture
def root(cluster, fs):
    root = f"/eu/python-{next(cluster.numbers)}"
    fs.mkdir(root)
    return root


class TestFsspecSuite(
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractPutTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractFixtures,
):
    @pytest.fixture
    def fs(self, options):
        return fsspec.filesystem("globalfs", **options)

    @pytest.fixture
    def fs_path(self, root):
        return root


def test_files_seek_and_read_ranges(cluster, fs, root):
    content, path = os.urandom(9 * MIB), f"{root}/new/f"
    with fs.open(f"globalfs:/{path}", "wb") as file:
        for piece in content[:5], b"", memoryview(content[5:-7]), bytearray(content[-7:]):
            file.write(piece)
    assert cluster.mounted(path).read_bytes() == fs.cat(path) == content
    for start, end in (1, 5 * MIB), (-9, None), (5, 2), (20 * MIB, None):
        assert fs.cat_file(path, start, end) == content[start:end]
    with fs.open(path) as file:
        fs.pipe(path, b"replaced\n")
        assert file.seek(-3, os.SEEK_END) == len(content) - 3
        assert (file.read(1 << 60), file.read()) == (content[-3:], b"")
    with fs.open(path, "a") as file:
        file.write("appended\n")
    assert list(fs.open(path, "r")) == ["replaced\n", "appended\n"]


@pytest.mark.parametrize(("mode", "content"), [("w", "new"), ("wb", bytes(3 * MIB))], ids=["text", "large"])
def test_replacement_is_atomic_and_keeps_the_mode(cluster, fs, root, mode, content):
    path = f"{root}/f"
    cluster.mounted(path).write_text("old")
    cluster.mounted(path).chmod(0o600)
    fs.await_token(run(BINARY, "clock", "get", cluster.mount).stdout)
    with pytest.raises(KeyError), fs.open(path, mode) as file:
        file.write(content)
        raise KeyError
    with fs.transaction:
        with fs.open(path, mode) as file:
            file.write(content)
        assert fs.cat(f"{root}/*") == {path: b"old"}
    assert (fs.size(path), fs.info(path)["mode"]) == (len(content), 0o600)


def test_conditional_writers_in_two_regions_lose_no_update(fs, far, root):
    def increment(through):
        while True:
            try:
                with through.open(path) as old:
                    return through.pipe_file(path, b"%d" % (int(old.read()) + 1), if_version=old.version)
            except OSError as error:
                if error.errno != errno.ESTALE:
                    raise

    fs.pipe(path := f"{root}/counter", b"0")
    far.await_token(fs.clock_token())
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, [fs, far] * 10))
    fs.await_token(far.clock_token())
    assert fs.cat(path) == b"20"


def test_errors_are_the_usual_ones(fs, options, root):
    fs.pipe(file := f"{root}/f", b"")
    for call, number in [
        (lambda: fs.cat(f"{root}/missing"), errno.ENOENT),
        (lambda: fs.open(root), errno.EISDIR),
        (lambda: fs.open(root, "wb"), errno.EISDIR),
        (lambda: fs.ls(f"{file}/x"), errno.ENOTDIR),
        (lambda: fs.mkdir(root), errno.EEXIST),
        (lambda: fs.rmdir(root), errno.ENOTEMPTY),
        (lambda: fs.touch(f"{root}/{'x' * 256}"), errno.ENAMETOOLONG),
        (lambda: fs.touch(f"{root}/a\0"), errno.EINVAL),
    ]:
        with pytest.raises(type(OSError(number, ""))) as caught:
            call()
        assert caught.value.errno == number and root in caught.value.filename
    for wrong, text in (
        ({"region": "mars"}, "mars"),
        ({"config": "/none.toml"}, "none.toml"),
        ({"region": None}, "REGION"),
    ):
        with pytest.raises(ValueError, match=text):
            fsspec.filesystem("globalfs", **options | wrong).ls("/")
    with pytest.raises(ValueError, match="token"):
        fs.await_token("nonsense")


def test_long_listing_is_sorted_and_a_move_is_a_rename(fs, root):
    paths = [f"{root}/d/{number}" for number in range(1100)]
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(fs.touch, paths))
    assert fs.ls(f"{root}/d") == sorted(paths)
    ino = fs.info(paths[0])["ino"]
    fs.mv(f"{root}/d", f"/us{root}", recursive=True)
    assert fs.info(f"/us{root}/0")["ino"] == ino and fs.ls(root) == []


@pytest.mark.parametrize(
    ("source", "target", "how", "expected"),
    [
        ("*.csv", "", {}, {"a.csv": "a.csv", "b.csv": "b.csv", "d/e": "d/e"}),
        ("*", "old/", {"recursive": True}, {"old/a.csv": "a.csv", "old/b.csv": "b.csv", "old/d/e": "d/e"}),
        ("*", "old/", {"recursive": True, "maxdepth": 1}, {"old/a.csv": "a.csv", "old/b.csv": "b.csv", "d/e": "d/e"}),
        (["a.csv", "b.csv"], ["b.csv", "c.csv"], {}, {"b.csv": "a.csv", "c.csv": "b.csv", "d/e": "d/e"}),
        (["d"], ["f"], {"recursive": True}, {"a.csv": "a.csv", "b.csv": "b.csv", "f/e": "d/e"}),
        (["a.csv", "b.csv"], ["b.csv", "a.csv"], {}, "onto each other"),
        (["a.csv", "b.csv"], ["c", "c"], {}, "different targets"),
        (["a.csv", "a.csv"], ["c", "f"], {}, "to both"),
        (["a.csv", "b.csv"], ["c"], {}, "2 sources and 1 targets"),
    ],
)
def test_move_of_several_files_loses_none(fs, root, source, target, how, expected):
    names = ["a.csv", "b.csv", "d/e"]
    fs.pipe({f"{root}/{name}": name.encode() for name in names})
    paths = [f"{root}/{side}" if isinstance(side, str) else [f"{root}/{n}" for n in side] for side in (source, target)]
    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected):
            fs.mv(*paths, **how)
        expected = {name: name for name in names}
    else:
        fs.mv(*paths, **how)
    assert fs.cat(fs.find(root)) == {f"{root}/{name}": old.encode() for name, old in expected.items()}


def test_move_keeps_modes_and_takes_names_for_names(cluster, fs, root):
    team, directory = cluster.subvolume("--encrypt", "--key-saved"), cluster.mounted(f"{root}/in/d")
    directory.mkdir(0o700, parents=True)
    content = os.urandom(MIB)
    for name in "f[1]", "f1", "g[1]", "g1":
        (directory / name).touch(0o600)
        (directory / name).write_bytes(content)
    (directory.parent / "beside").touch()
    fs.await_token(run(BINARY, "clock", "get", cluster.mount).stdout)
    ino = fs.info(f"{root}/in/d")["ino"]
    fs.mv(f"{root}/in/*", f"{root}/", recursive=True)
    assert fs.info(f"{root}/d")["ino"] == ino
    fs.mv(f"{root}/d/f[1]", team)
    fs.rm(f"{root}/d/g[1]")
    fs.mv(f"{root}/d", team)
    modes = {path.removeprefix(team): info["mode"] for path, info in fs.glob(f"{team}/**/*", detail=True).items()}
    assert modes == {"/f[1]": 0o600, "/d": 0o700, "/d/f1": 0o600, "/d/g1": 0o600}
    assert cluster.mounted(f"{team}/d/f1").read_bytes() == content and not fs.exists(f"{root}/d")


def test_matches_of_a_pattern_are_removed_as_names(fs, root):
    fs.pipe({f"{root}/{name}": b"" for name in ["f[1]", "f1", "f[2]/below", "f2/below"]})
    fs.rm(f"{root}/f???", recursive=True)
    assert fs.find(root) == [f"{root}/f1", f"{root}/f2/below"]


def test_put_that_creates_loses_against_a_quicker_writer(fs, far, root, tmp_path):
    class Rival(fsspec.Callback):
        def relative_update(self, inc=1):
            far.pipe(f"{root}/f", b"first")

    (tmp_path / "f").write_bytes(b"second")
    far.await_token(fs.clock_token())
    with pytest.raises(FileExistsError):
        fs.put_file(tmp_path / "f", f"{root}/f", callback=Rival(), mode="create")
    fs.await_token(far.clock_token())
    assert fs.cat(f"{root}/f") == b"first"


def test_pandas_and_pyarrow(cluster, fs, options, root):
    frame = pandas.DataFrame({"n": range(50_000), "part": [n % 2 for n in range(50_000)]})
    frame.to_csv(f"globalfs://{root}/f.csv.gz", index=False, storage_options=options)
    assert pandas.read_csv(f"globalfs://{root}/f.csv.gz", storage_options=options).equals(frame)
    frame.to_parquet(f"globalfs://{root}/table", partition_cols=["part"], storage_options=options)
    found = pyarrow.parquet.read_table(f"{root}/table", filesystem=fs, filters=[("part", "=", 1), ("n", "<", 6)])
    assert sorted(found["n"].to_pylist()) == [1, 3, 5]
    assert sorted(pandas.read_parquet(cluster.mounted(f"{root}/table"))["n"]) == list(frame["n"])


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_connect_anew_and_leave_the_parents_files_alone(cluster, fs, root, method):
    fs.pipe(f"{root}/input", bytes(MIB) + b"end")
    with fs.open(f"{root}/input") as file, fs.open(f"{root}/unfinished", "wb") as unfinished:
        unfinished.write(bytes(2 * MIB))
        file.seek(MIB)
        context = multiprocessing.get_context(method)
        workers = [context.Process(target=work, args=(fs, file, f"{root}/out/{number}")) for number in range(2)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        assert [worker.exitcode for worker in workers] == [0, 0]
        assert [path.read_bytes() for path in cluster.mounted(f"{root}/out").iterdir()] == [file.read()] * 2
        assert not cluster.mounted(f"{root}/unfinished").exists()
    assert pickle.loads(pickle.dumps(fs)).size(f"{root}/unfinished") == 2 * MIB


def test_waiting_call_releases_the_gil_hears_ctrl_c_and_times_out(cluster, options):
    patient, hasty = (
        fsspec.filesystem("globalfs", **options, deadline=seconds, linearizable=True)
        for seconds in (PATIENCE, SHORT_TIMEOUT)
    )
    for fs in patient, hasty:
        fs.ls("/ap")
    with cluster.without_node("ap-1"):
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        began = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            # With the GIL held, the timer could not run before the deadline.
            threading.Timer(0.2, os.kill, [os.getpid(), signal.SIGINT]).start()
            patient.ls("/ap")
        assert time.monotonic() - began < PATIENCE
        signal.signal(signal.SIGINT, previous)
        for call in hasty.exists, hasty.find:
            with pytest.raises(OSError) as caught:
                call("/ap")
            assert caught.value.errno in (errno.ETIMEDOUT, errno.EHOSTUNREACH)
    for fs in patient, hasty:
        fs.disconnect()


def test_snapshots_and_the_feed(cluster, fs, far, root):
    fs.pipe({f"{root}/moved": b"1", f"{root}/gone": b"2"})
    cluster.command("snapshot", "create", cluster.mounted(root), "for-python")
    feed = far.watch(root)
    fs.rm(f"{root}/gone")
    fs.mv(f"{root}/moved", f"{root}/here")
    fs.pipe(f"{root}/new", b"3")
    changes = [next(feed) for _ in range(3)]
    expected = [("removed", f"{root}/gone"), ("renamed", f"{root}/here"), ("created", f"{root}/new")]
    assert [(change.kind, change.path) for change in changes] == expected
    assert feed.poll() == []
    assert next(fs.watch(root, changes[0].cursor)).renamed_from == f"{root}/moved"
    past = fs.at("for-python")
    assert past.cat(f"{root}/*") == {f"{root}/gone": b"2", f"{root}/moved": b"1"}
    assert "for-python" in fs.snapshots()
    with pytest.raises(OSError, match="Read-only"):
        past.touch(f"{root}/x")


@pytest.mark.parametrize("operation", ["put", "get", "copy", "mv", "rm", "cat", "pipe", "find"])
def test_calls_for_many_files_overlap(fs, root, tmp_path, monkeypatch, operation):
    """No call for a single file returns until another has begun."""
    contents = {f"{root}/from/{number}/file-{number}": b"%d" % number for number in range(8)}
    fs.pipe(contents)
    fs.get(f"{root}/from", str(tmp_path / "local"), recursive=True)
    single, work = {
        "put": ("put_file", lambda: fs.put(str(tmp_path / "local"), f"{root}/to", recursive=True)),
        "get": ("get_file", lambda: fs.get(f"{root}/from", str(tmp_path / "again"), recursive=True)),
        "copy": ("cp_file", lambda: fs.copy(f"{root}/from", f"{root}/to", recursive=True)),
        "mv": ("_make_parent", lambda: fs.mv(list(contents), f"{root}/to/")),
        "rm": ("rm_file", lambda: fs.rm(f"{root}/from", recursive=True)),
        "cat": ("cat_file", lambda: fs.cat(list(contents))),
        "pipe": ("pipe_file", lambda: fs.pipe(contents)),
        "find": ("ls", lambda: fs.find(f"{root}/from")),
    }[operation]
    original, pair, met = getattr(fs, single), threading.Barrier(2), []

    def meeting(path, *arguments, **options):
        if path[-1].isdigit():
            met.append(pair.wait(PATIENCE))
        return original(path, *arguments, **options)

    monkeypatch.setattr(fs, single, meeting)
    work()
    assert len(met) >= len(contents)


def test_copies_that_depend_on_each_other_keep_their_order(fs, root):
    names = [f"{root}/{number}" for number in range(20)]
    fs.pipe({name: name.encode() for name in names})
    fs.copy(names[:-1], names[1:])
    assert set(fs.cat(names).values()) == {names[0].encode()}


def test_transfer_of_many_files_reports_its_progress_and_its_first_error(fs, root, tmp_path):
    names = [f"{root}/{number}" for number in range(10)]
    fs.pipe(dict.fromkeys(names, b"content"))
    progress = fsspec.callbacks.Callback()
    fs.get(names, f"{tmp_path}/", callback=progress)
    assert (progress.size, progress.value) == (10, 10)

    fs.rm(names[3:5])
    with pytest.raises(FileNotFoundError, match=names[3]):
        fs.get(names, [f"{tmp_path}/again-{number}" for number in range(10)])


LATE_PUTS = """
import atexit, sys, threading, fsspec
config, local, root = sys.argv[1:]
fs = fsspec.filesystem("globalfs", config=config, region="eu")
atexit.register(fs.put, local, f"{root}/at-exit", recursive=True)

def put_late():
    threading.main_thread().join()
    fs.put(local, f"{root}/late", recursive=True)

threading.Thread(target=put_late).start()
"""


def test_many_files_are_put_also_after_the_main_thread_has_ended(cluster, options, root, tmp_path):
    for name in "abc":
        (tmp_path / name).write_text(name)
    assert run(sys.executable, "-c", LATE_PUTS, options["config"], tmp_path, root).stderr == ""
    for copy in "at-exit", "late":
        run("diff", "-r", tmp_path, cluster.mounted(f"{root}/{copy}"))


def test_cat_of_many_files_takes_a_range(fs, root):
    fs.pipe({f"{root}/a": b"abc", f"{root}/b": b"def"})
    assert fs.cat(f"{root}/*", start=1, end=2) == {f"{root}/a": b"b", f"{root}/b": b"e"}


def test_new_tree_can_be_put_exclusively(fs, root, tmp_path):
    for number in range(20):
        (tmp_path / f"{number}/deep/er").mkdir(parents=True)
        (tmp_path / f"{number}/deep/er/file").touch()
    fs.put(str(tmp_path), f"{root}/new", recursive=True, mode="create")
    assert len(fs.find(f"{root}/new")) == 20
