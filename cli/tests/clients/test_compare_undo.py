"""Random accidents in a mount are undone, and the result is compared with a copy that `cp -a` has saved before."""

import os
import random
import shutil
import stat
import subprocess
import time
from datetime import UTC, datetime

import pytest
from machines import run
from seeds import seeds

pytestmark = pytest.mark.long

NAMES = [
    "a",
    "b",
    "c.txt",
    "-r",
    "é x",
    "back\\slash",
    "new\nline",
    ".hidden",
    "f[1]*",
    "n" * 255,
    os.fsdecode(b"\xff"),
]
TREES = 6


def make_entry(rng, path, files):
    kind = rng.choice(["directory", "directory", "file", "file", "file", "sparse", "symlink", "link", "fifo"])
    if kind == "link" and files:
        return path.hardlink_to(rng.choice(files))
    if kind == "directory":
        path.mkdir()
    elif kind == "symlink":
        path.symlink_to(rng.choice(["a", "../b", "missing"]))
    elif kind == "fifo":
        os.mkfifo(path)
    else:
        with path.open("wb") as file:
            file.seek(300_000 if kind == "sparse" else 0)
            file.write(rng.randbytes(rng.choice([0, 10, 5000, 200_000])))
        files.append(path)
    os.lchown(path, rng.choice([0, 7]), rng.choice([0, 8]))
    if kind != "symlink":
        path.chmod(rng.choice([0o755, 0o700, 0o640, 0o2775, 0o4711, 0o1777]))
    if kind not in ("symlink", "fifo") and rng.random() < 0.4:
        os.setxattr(path, "user.note", rng.randbytes(5))
    if rng.random() < 0.5:
        os.utime(path, ns=(0, rng.randrange(2 * 10**18)), follow_symlinks=False)


def is_directory(path):
    return path.is_dir() and not path.is_symlink()


def grow(rng, top):
    top.mkdir()
    directories, files = [top], []
    for name in rng.sample(NAMES, 8):
        make_entry(rng, path := rng.choice(directories + directories[-1:]) / name, files)
        if is_directory(path):
            directories.append(path)


def entries(top):
    return [top, *(entry for one in sorted(top.iterdir()) for entry in entries(one))] if is_directory(top) else [top]


def described(top):
    """All that `cp -a` keeps. A hard link is known by the first of its names."""
    found, names = {}, {}
    for path in entries(top):
        info, name = path.lstat(), str(path.relative_to(top))
        content = path.read_bytes() if stat.S_ISREG(info.st_mode) else path.is_symlink() and path.readlink()
        keys = os.listxattr(path, follow_symlinks=False)
        attributes = {key: os.getxattr(path, key) for key in keys if key.startswith("user.")}
        owner, first_name = ((info.st_uid, info.st_gid), names.setdefault(info.st_ino, name))
        found[name] = (stat.filemode(info.st_mode), owner, info.st_mtime_ns, attributes, first_name, content)
    return found


def remove(_, path):
    shutil.rmtree(path) if is_directory(path) else path.unlink()


def remove_and_reuse_the_name(rng, path):
    remove(rng, path)
    make_entry(rng, path, [])


def remove_with_its_directory(rng, path):
    remove(rng, path)
    remove(rng, path.parent)


def replace_by_rename(rng, path):
    if is_directory(path):
        for entry in sorted(path.iterdir()):
            remove(rng, entry)
        path.with_name("new").mkdir()
    else:
        path.with_name("new").write_text("new")
    path.with_name("new").rename(path)


def rename(_, path):
    path.rename(path.with_name("renamed"))


def change_contents(rng, path):
    for entry in entries(path):
        if is_directory(entry):
            (entry / "added").touch()
        elif stat.S_ISREG(entry.lstat().st_mode):
            with entry.open("r+b") as file:
                file.seek(rng.randrange(6000))
                file.write(b"changed")
                file.truncate(rng.choice([0, 7000, 400_000]))


def change_attributes(_, path):
    for entry in entries(path):
        os.lchown(entry, 9, 9)
        os.utime(entry, (1, 1), follow_symlinks=False)
        if not entry.is_symlink() and not entry.is_fifo():
            entry.chmod(0o666)
            os.setxattr(entry, "user.added", b"1")


REMOVALS = [remove, remove_and_reuse_the_name, remove_with_its_directory, replace_by_rename]
CHANGES = [rename, change_contents, change_attributes]


def next_second():
    """Waits for it, because history keeps the state at the beginning of each."""
    second = int(time.time()) + 1
    time.sleep(max(second + 0.1 - time.time(), 0))
    return datetime.fromtimestamp(second, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def restore(cluster, path, at):
    replace = ["--replace"] if os.path.lexists(path) else []
    print(f"restore {str(path)!r} --at {at}", *replace)
    if snapshot := cluster.json("restore", path, "--at", at, *replace)["undo_snapshot"]:
        # It would hold the space that other tests free.
        cluster.command("snapshot", "delete", "/", snapshot)


def path_of(cluster, trashed):
    return cluster.mount / run("printf", "%b", trashed["path"], errors="surrogateescape").stdout.lstrip("/")


def play_in_turns(cluster, rng, top, saved):
    """One tree has an accident each second, and goes last. Each line of the trash must give what was there before it."""
    grow(rng, top)
    states = []
    for accident in [*rng.choices([remove, remove, remove_and_reuse_the_name, *CHANGES[1:]], k=3), None]:
        path = rng.choice(entries(top)[1:] or [None]) if accident else top
        run("cp", "-a", top, state := saved / f"turn-{len(states)}")
        states.append(state)
        cluster.mounted("/")
        next_second()
        if path:
            print(f"{(accident or remove).__name__} {str(path)!r}")
            (accident or remove)(rng, path)
    cluster.mounted("/")
    for trashed in cluster.json("trash", "list", top)["trash"]:
        path = path_of(cluster, trashed)
        restore(cluster, path, trashed["restore_at"])
        cluster.mounted("/")
        found = described(path)
        before = [state / path.relative_to(top) for state in states]
        assert found in [described(one) for one in before if os.path.lexists(one)]
        if path == top:
            assert without_times(described(states[-1])).items() <= without_times(found).items()
        shutil.rmtree(top)


def without_times(description):
    """Nor the first names of files. Earlier removals may have changed both."""
    return {name: (mode, owner, xattrs, content) for name, (mode, owner, _, xattrs, _, content) in description.items()}


def play(cluster, rng, root, saved):
    """Each tree has one accident, so the time that the trash gives for it must show the saved state."""
    tops = [root / f"tree-{number}" for number in range(TREES)]
    for top in tops:
        grow(rng, top)
    run("cp", "-a", root, saved)
    cluster.mounted("/")
    before = next_second()
    accidents = []
    for top, accident in zip(tops, rng.sample(REMOVALS + CHANGES, TREES), strict=True):
        path = rng.choice([path for path in entries(top)[1:] for _ in range(3 if is_directory(path) else 1)])
        print(f"{accident.__name__} {str(path)!r}")
        accident(rng, path)
        accidents.append((path.parent if accident is remove_with_its_directory else path, accident))
    cluster.mounted("/")
    trash = cluster.json("trash", "list", root)["trash"]
    times = {path_of(cluster, one): one["restore_at"] for one in trash}
    removed = [path for path, accident in accidents if accident in REMOVALS]
    assert len(trash) == len(removed) and times.keys() == set(removed), trash
    for path, _ in accidents:
        restore(cluster, path, times.get(path, before))
        cluster.mounted("/")
        assert described(path) == described(saved / path.relative_to(root))
    assert not [path for path in entries(root) if path.name.startswith(".globalfs")]


@pytest.mark.timeout(0 if "COMPARE_MINUTES" in os.environ else None)
def test_undo_gives_what_cp_has_saved(cluster, tmp_path):
    """The trees are in the mount's region, in another, or in a subvolume."""
    parents = ["/us", "/eu", cluster.subvolume(region="us")]
    for seed in seeds([1, 2]):
        rng = random.Random(seed)
        root = cluster.mounted(f"{rng.choice(parents)}/compare-undo-{next(cluster.numbers)}")
        root.mkdir()
        play(cluster, rng, root, tmp_path / "saved")
        play_in_turns(cluster, rng, root / "turns", tmp_path / "saved")
        shutil.rmtree(root)
        shutil.rmtree(tmp_path / "saved")


@pytest.fixture
def directory(cluster):
    directory = cluster.mounted(f"/us/undo-{next(cluster.numbers)}/d")
    directory.mkdir(parents=True)
    return directory


def settle(cluster):
    cluster.mounted("/")
    next_second()


def undo_newest(cluster, directory):
    newest = cluster.json("trash", "list", directory.parent)["trash"][0]
    restore(cluster, path_of(cluster, newest), newest["restore_at"])
    cluster.mounted("/")


def test_undo_of_a_file_whose_directory_was_renamed(cluster, directory):
    (directory / "f").write_text("old")
    (directory / "other").touch()
    directory.chmod(0o710)
    settle(cluster)
    (directory / "f").unlink()
    settle(cluster)
    directory.rename(directory.with_name("renamed"))
    cluster.mounted("/")
    undo_newest(cluster, directory)
    assert (directory / "f").read_text() == "old"
    assert (os.listdir(directory), stat.S_IMODE(directory.stat().st_mode)) == (["f"], 0o710)


def test_undo_of_a_directory_has_the_files_made_after_an_earlier_removal(cluster, directory):
    (directory / "earlier").touch()
    settle(cluster)
    (directory / "earlier").unlink()
    (directory / "work").write_text("new")
    settle(cluster)
    shutil.rmtree(directory)
    cluster.mounted("/")
    undo_newest(cluster, directory)
    assert (directory / "work").read_text() == "new"


def test_undo_of_a_name_that_is_not_utf8(cluster, directory):
    (file := directory / os.fsdecode(b"\xff")).write_text("old")
    settle(cluster)
    file.unlink()
    cluster.mounted("/")
    undo_newest(cluster, directory)
    assert file.read_text() == "old"


def test_past_of_a_directory_stays_closed_when_it_leaves_a_private_one(cluster, directory):
    def reads(path):
        # From an open directory, because the test's own are private.
        options = {"cwd": directory.parent, "user": 2002, "group": 2002, "extra_groups": [], "capture_output": True}
        return subprocess.run(["cat", path], check=False, **options).returncode == 0

    for project in directory / "moved", directory.parent / "public":
        project.mkdir()
        (project / "secret").touch()
    directory.chmod(0o700)
    cluster.mounted("/")
    at = next_second()
    (directory / "moved/secret").unlink()
    (directory / "moved").rename(directory.parent / "moved")
    assert reads(f"public/.snapshots/@{at}/secret") and not reads(f"moved/.snapshots/@{at}/secret")
    assert (directory.parent / f"moved/.snapshots/@{at}/secret").exists()
