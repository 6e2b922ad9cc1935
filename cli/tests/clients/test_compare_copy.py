"""`globalfs copy --delete` beside `rsync -aHAX --delete`, while the source and the targets change in every way."""

import json
import os
import random
import shutil
import stat
import struct
import subprocess
from pathlib import Path

import pytest
from machines import BINARY, MIB, run, running
from seeds import seeds

pytestmark = pytest.mark.long

USER, GROUPS = 1500, [1500, 1600]
# The user may read the cluster's files and the binary, which are root's, but has no further right to write.
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--groups=1600"]
AS_USER += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
RSYNC = ["rsync", "-aHAX", "--delete", "--numeric-ids", "--modify-window=-1"]
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)
STEPS = 2 * ["file", "directory", "link"] + ["symlink", "remove", "rename", "rewrite", "separate", "mode", "owner"]
STEPS += ["xattr", "no xattrs", "acl", "default acl", "capability"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The user can write to the bucket of `eu`."""
    root = tmp_path_factory.mktemp("compare")
    (root / "buckets/eu").mkdir(0o700, parents=True)
    run("setfacl", "-m", f"u:{USER}:rwx,d:u:{USER}:rwx", root / "buckets/eu")
    with running(root) as cluster:
        yield cluster


def below(root):
    return sorted(root.rglob("*"))


def is_directory(path):
    return stat.S_ISDIR(path.lstat().st_mode)


def remove(path):
    if os.path.lexists(path):
        shutil.rmtree(path) if is_directory(path) else path.unlink()


def describe(root):
    found, first_names = {}, {}
    for path in below(root):
        name, it = str(path.relative_to(root)), path.lstat()
        content = os.readlink(path) if path.is_symlink() else path.is_file() and hash(path.read_bytes())
        xattrs = {key: os.getxattr(path, key) for key in os.listxattr(path, follow_symlinks=False)}
        first = first_names.setdefault(it.st_ino, name)
        found[name] = (oct(it.st_mode), it.st_uid, it.st_gid, it.st_mtime_ns, content, xattrs, first)
    return found


def acl(dice):
    entries = [(1, -1), (2, dice.choice([5, 6])), (4, -1), (16, -1), (32, -1)]
    rights = [dice.choice([5, 7]), *dice.choices(range(8), k=4)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", tag, r, who) for (tag, who), r in zip(entries, rights))


def change(root, dice, is_root):
    """One step. Equal trees get the same one from equal dice."""
    step, paths = (dice.choice(STEPS), [path for path in below(root) if not path.is_symlink()])
    files = [path for path in paths if path.is_file()]
    new = dice.choice([root, *filter(is_directory, paths)]) / dice.choice("abcdefghij")
    old = dice.choice((files if step in ["link", "rewrite", "separate", "capability"] else paths) or [None])
    ids = (dice.choice([0, 7]), dice.choice([0, 8])) if is_root else (USER, dice.choice(GROUPS))
    modified = dice.randrange(10**18)
    if step in ["file", "directory", "symlink"]:
        remove(new)
        if step == "file":
            new.write_bytes(dice.randbytes(dice.choice([0, 9, 9, 9, MIB + 1])))
        else:
            new.mkdir() if step == "directory" else new.symlink_to(dice.choice(["/nowhere", "/missing"]))
        os.chown(new, *ids, follow_symlinks=False)
        os.utime(new, ns=(0, modified), follow_symlinks=False)
        return step, new
    if old is None or (step in ["link", "rename"] and (old.is_relative_to(new) or new.is_relative_to(old))):
        return None
    if step in ["link", "rename"]:
        remove(new)
        os.link(old, new) if step == "link" else old.rename(new)
        return step, old, new
    if step == "remove":
        remove(old)
    elif step == "rewrite":
        # The size stays, and the time goes back as often as forward.
        old.write_bytes(dice.randbytes(old.stat().st_size))
        os.utime(old, ns=(0, modified))
    elif step == "separate":
        run("cp", "-a", old, root / "separate")
        (root / "separate").rename(old)
    elif step == "mode":
        old.chmod(dice.choice([0o500, 0o555, 0o700, 0o750, 0o1777, *([0o4755, 0o2750, 0] if is_root else [])]))
    elif step == "owner":
        os.chown(old, *ids)
    elif step == "xattr":
        os.setxattr(old, dice.choice(["user.a", "user.b", "trusted.c" if is_root else "user.c"]), dice.randbytes(2))
    elif step == "no xattrs":
        for name in os.listxattr(old):
            os.removexattr(old, name)
    elif step == "acl":
        os.setxattr(old, "system.posix_acl_access", acl(dice))
    elif step == "default acl" and old.is_dir():
        os.setxattr(old, "system.posix_acl_default", acl(dice))
    elif step == "capability" and is_root:
        os.setxattr(old, "security.capability", CAPABILITY)
    return step, old


@pytest.mark.timeout(0 if "COMPARE_MINUTES" in os.environ else None)
def test_copy_ends_as_rsync_does(cluster, tmp_path):
    config = cluster.machine("client.eu") / "cluster.toml"
    for seed in seeds([1, 2]):
        play(cluster, config, tmp_path / str(seed), seed)
        shutil.rmtree(tmp_path / str(seed))


def play(cluster, config, top, seed):
    """Odd seeds run as root. The source goes into the volume, and from there out again."""
    dice, is_root, inside = (random.Random(seed), seed % 2 == 1, f"/eu/compare-{next(cluster.numbers)}")
    user = [] if is_root else AS_USER
    source, reference, out, volume = (top / "source", top / "reference", top / "out", cluster.mounted(inside))
    for root in source, out, volume:
        root.mkdir(parents=True)
        os.chown(root, USER, USER)

    def copy(*ends):
        command = [*user, BINARY, "--config", config, "copy", "--region", "eu", "--json", "--delete", "--yes"]
        return json.loads(run(*command, *ends).stdout)

    ways = (source, f"globalfs:{inside}"), (f"globalfs:{inside}", out)
    for number in range(3):
        for roots, count in (([source], 16 if number else 90), ([volume, out], 10)):
            for step_seed in [dice.random() for _ in range(count)]:
                steps = [change(root, random.Random(step_seed), is_root) for root in roots]
                print(number, *(os.path.relpath(x, top) if isinstance(x, Path) else x for x in steps[0] or []))
        cluster.mounted(inside)
        # rsync starts afresh: it keeps links that the source has separated, and fails on some changes of kind.
        remove(reference)
        reference.mkdir()
        os.chown(reference, USER, USER)
        rsync = subprocess.run([*user, *RSYNC, f"{source}/", reference], capture_output=True, text=True, check=False)
        # A user's rsync cannot fill a directory that it has made read-only.
        is_whole = is_root or "failed: Permission denied" not in rsync.stderr
        assert rsync.returncode == (0 if is_whole else 23), rsync.stderr
        for ends in ways:
            copy(*ends)
        wanted = describe(source)
        assert describe(cluster.mounted(inside)) == wanted, f"into the volume, seed {seed}"
        assert describe(out) == wanted, f"out of the volume, seed {seed}"
        assert not is_whole or describe(reference) == wanted, f"by rsync, seed {seed}"
    for report in [copy(*ends) for ends in ways]:
        assert (report["copied"], report["updated"], report["deleted"]) == (0, 0, 0), f"once more, seed {seed}"
    shutil.rmtree(volume)
