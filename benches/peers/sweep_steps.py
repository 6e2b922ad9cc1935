"""The steps that `sweep.py` times, by the interface that users call. Each yields its name and its seconds."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from figures import expect, long_run, timed
from processes import run, start, wait_for
from s3_systems import ACCESS_KEY, SECRET_KEY
from sweep_cluster import Site

Steps = Iterator[tuple[str, float]]

GATEWAY_PORT = 9010
ENDPOINT = f"http://127.0.0.1:{GATEWAY_PORT}"
AT_ONCE = 32
# It gets a statement and a local directory, and prints the statement's seconds, without those of the connection.
PYTHON_STEP = """
import sys, time, fsspec
fs = fsspec.filesystem("globalfs")
fs.exists("/near")
local = sys.argv[2]
began = time.monotonic()
exec(sys.argv[1])
print(time.monotonic() - began)
"""


def compare_and_remove(site: Site, copy: Path) -> None:
    """Object stores have no empty directories, so those may be missing."""
    for path in site.source.rglob("f*"):
        is_same = (copy / path.relative_to(site.source)).read_bytes() == path.read_bytes()
        expect(is_same, True, f"for the bytes of {path.name} in {copy}")
    shutil.rmtree(copy)


@contextlib.contextmanager
def serving(site: Site, region: str) -> Iterator[None]:
    """Runs a gateway whose bucket `data` is the near region's directory."""
    keys = site.directory / "gateway.keys"
    keys.write_text(f'key = [{{name="a", access_key="{ACCESS_KEY}", secret_key="{SECRET_KEY}", uid=0, gid=0}}]')
    options = ["--keys", keys, "--bucket", "data=/near", "--listen", GATEWAY_PORT]
    server = start(site.directory / "gateway.log", site.binary, "gateway", "--region", region, *options)
    wait_for("the gateway", lambda: run("ss", "--no-header", "--listening", "--tcp", f"sport = {GATEWAY_PORT}"))
    yield
    server.terminate()
    server.wait()


def rclone(*arguments: object) -> str:
    return long_run("rclone", "--config", os.devnull, "--transfers", AT_ONCE, "--checkers", AT_ONCE, *arguments)


def mount(site: Site) -> Steps:
    site.store("tree")
    site.command("snapshot", "create", site.root, "stored")
    out = site.directory / "out"
    for name, script in {
        "`ls -lR`": "ls -lR $0/tree",
        "`cp -a` from it": f"cp -a $0/tree {out}",
        "`tar c` of a snapshot": "tar -C $0/.snapshots/stored -c tree | wc -c",
    }.items():
        with site.new_mount() as near:
            yield name, timed(long_run, "bash", "-o", "pipefail", "-c", script, near)
    compare_and_remove(site, out)
    for durability in "call", "fsync":
        with site.new_mount(f"durability={durability}") as near:
            for name, script in {
                "`cp -r` to it": f"cp -r {site.source} $0/copy",
                "`chmod -R`": "chmod -R o-r $0/copy",
                "`rm -r`": "rm -r $0/copy",
            }.items():
                committed = f"{script} && {site.binary} sync $0"
                yield f"{name}, `durability={durability}`", timed(long_run, "sh", "-c", committed, near)


def gateway(site: Site) -> Steps:
    out = site.directory / "out"
    bucket = f":s3,provider=Other,env_auth=true,no_check_bucket=true,endpoint='{ENDPOINT}':data"
    site.store("objects")
    site.store("fetched")
    with serving(site, site.region):
        yield "put", timed(rclone, "copy", site.source, f"{bucket}/put")
        yield "list, without a delimiter", timed(rclone, "size", "--fast-list", f"{bucket}/objects")
        yield "get", timed(rclone, "copy", f"{bucket}/fetched", out)
        yield "copy", timed(rclone, "copy", f"{bucket}/objects", f"{bucket}/copied")
        yield "delete", timed(rclone, "delete", f"{bucket}/copied")
    compare_and_remove(site, out)


def copy(site: Site) -> Steps:
    out, empty = site.directory / "out", site.directory / "empty"
    empty.mkdir()
    yield "into the volume", timed(site.command, "copy", site.source, "globalfs:/near/in")
    yield "again, without a change", timed(site.command, "copy", site.source, "globalfs:/near/in")
    yield "out of it", timed(site.command, "copy", "globalfs:/near/in", out)
    compare_and_remove(site, out)
    yield "within it", timed(site.command, "copy", "globalfs:/near/in", "globalfs:/near/within")
    (empty / "only").touch()
    yield "with `--delete`", timed(site.command, "copy", "--delete", "--yes", empty, "globalfs:/near/within")


def python(site: Site, interpreter: str) -> Steps:
    out = site.directory / "out"
    site.store("read")
    for name, statement in {
        "`put`": "fs.put(local + '/source', '/near/py', recursive=True)",
        "`find`": "fs.find('/near/read', detail=True)",
        "`walk`": "list(fs.walk('/near/read'))",
        "`du`": "fs.du('/near/read')",
        "`cat`": "fs.cat('/near/read', recursive=True, on_error='omit')",
        "`get`": "fs.get('/near/read', local + '/out', recursive=True)",
        "`copy`": "fs.copy('/near/py', '/near/py-copy', recursive=True)",
        "`mv` by a pattern": "fs.mv('/near/py-copy/**/f*', '/near/py-moved/')",
        "`rm`": "fs.rm('/near/py', recursive=True)",
    }.items():
        yield name, float(long_run(interpreter, "-c", PYTHON_STEP, statement, site.directory))
    compare_and_remove(site, out)


def history(site: Site) -> Steps:
    site.command("snapshot", "create", site.root, "empty")
    tree = site.store("past")
    yield "`snapshot create`", timed(site.command, "snapshot", "create", tree, "full")
    yield "`snapshot diff`", timed(site.command, "snapshot", "diff", tree.parent, "empty", "full")
    yield "`clone`", timed(site.command, "clone", tree, f"{tree}-clone")
    yield "`clone --subvolume`", timed(site.command, "clone", tree, f"{tree}-subvolume", "--subvolume")
    delete = ["subvolume", "delete", f"{tree}-subvolume", "--recursive", "--yes"]
    yield "`subvolume delete`", timed(site.command, *delete)
    yield "`trash list`", timed(site.command, "trash", "list", tree.parent)
    yield "`restore --replace`", timed(site.command, "restore", tree, "--from", "full", "--replace", "--yes")
    yield "`snapshot delete`", timed(site.command, "snapshot", "delete", tree, "full")


def data(site: Site) -> Steps:
    tree = site.store("kept")
    with site.new_mount() as near:
        yield "`warmup`", timed(site.command, "warmup", near / "kept")
    yield "`compact`", timed(site.command, "compact", tree)
    yield "`data set`", timed(site.command, "data", "set", tree, "--regions", "near,far")
    yield "`data status --wait`", timed(site.command, "data", "status", "--wait")
    yield "`data list`", timed(site.command, "data", "list", "--depth", 99)
    yield "`data scrub --content`", timed(site.command, "data", "scrub", "--content")
    yield "`data set --only`", timed(site.command, "data", "set", tree, "--only", "near")
    yield "`data trim`", timed(site.command, "data", "trim", "far")
    yield "`fsck --online`", timed(site.command, "fsck", "--online")
    yield "`backup verify`", timed(site.command, "backup", "verify")
    yield "`place set`", timed(site.command, "place", "set", tree, "--group", "far")


def imports(site: Site) -> Steps:
    """A gateway in the near region stands in for the foreign bucket."""
    site.store("objects")
    keys = site.directory / "lake.keys"
    keys.write_text(f"[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n")
    keys.chmod(0o600)
    source = ["s3://data/objects", site.root / "near/lake", "--name", "lake", "--endpoint", ENDPOINT, "--keys", keys]
    with serving(site, "near"):
        yield "`import`", timed(site.command, "import", *source, "--yes")
        yield "`import` again", timed(site.command, "import", *source, "--yes")
        yield "`source adopt`", timed(site.command, "source", "adopt", "lake")
        yield "`source remove`", timed(site.command, "source", "remove", "lake")
