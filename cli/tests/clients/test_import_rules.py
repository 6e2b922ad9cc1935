"""What an import may not undo, what it takes from objects' metadata, and when a file stops depending on its object."""

import errno
import os
import shutil
import stat
import struct
import time

import pytest
from clouds import error
from machines import BINARY, MIB, copy_file_range, eventually, fails, run
from test_import import cluster, contents, counts, is_read, lake, own_lake, servers  # noqa: F401

# The imported fixtures are used by their names.
# ruff: noqa: F811

THEN = 1_400_000_000


def put_with(lake, path, body, **metadata):
    lake.objects.put(f"set/{path}", body, {f"x-amz-meta-{name}": str(value) for name, value in metadata.items()})


def mode_of(path):
    return stat.S_IMODE(path.lstat().st_mode)


def import_and_see(lake, *options, code=0):
    report = lake.run_import(*options, code=code)
    run(BINARY, "sync", lake.cluster.mount)
    return report


def fsync(path):
    with path.open("rb") as file:
        os.fsync(file.fileno())


def read_afresh(lake, path):
    with lake.cluster.mounting("cache_size=0") as mount:
        return contents(mount / path[1:])


def test_edited_copied_renamed_and_linked_files_outlive_their_objects(lake):
    names = ["appended", "truncated", "copied", "renamed", "linked"]
    files = lake.put({name: os.urandom(5 * MIB) for name in names})
    import_and_see(lake)

    with lake.files("appended").open("ab") as file:
        file.write(b"ours")
    os.truncate(lake.files("truncated"), 100)
    with lake.files("copied").open("rb") as source, lake.files("copy").open("wb") as copy:
        assert copy_file_range(source.fileno(), copy.fileno(), 5 * MIB) == 5 * MIB
    lake.files("renamed").rename(lake.files("new name"))
    os.link(lake.files("linked"), lake.files("link"))
    lake.files("copied").unlink()
    for name in ["appended", "truncated", "copy", "new name", "link"]:
        fsync(lake.files(name))
    lake.vanish()

    assert read_afresh(lake, lake.target) == {
        "appended": files["appended"] + b"ours",
        "truncated": files["truncated"][:100],
        "copy": files["copied"],
        "new name": files["renamed"],
        "linked": files["linked"],
        "link": files["linked"],
    }


def test_moving_or_cloning_a_directory_copies_nothing_and_cloning_an_edited_file_does(own_lake):
    lake, cluster = own_lake, own_lake.cluster
    files = lake.put({"plain/small": b"small", "plain/huge": os.urandom(9 * MIB), "edited/file": os.urandom(5000)})
    import_and_see(lake)
    lake.files("plain").rename(lake.files("moved"))
    cluster.command("clone", f"{lake.target}/moved", "/eu/clone")
    cluster.command("data", "status", "--wait")
    assert lake.gets() == []

    lake.front.fault = lambda one: is_read(one) and error(403, "AccessDenied")
    lake.files("edited/file").rename(lake.files("edited/ours"))
    cluster.command("clone", f"{lake.target}/edited", "/eu/second")
    shutil.rmtree(lake.files("edited"))
    lake.front.fault = lambda _: None
    fsync(cluster.mounted("/eu/second/ours"))
    lake.delete("edited/file")
    assert read_afresh(lake, "/eu/second") == {"ours": files["edited/file"]}


def test_fsync_fails_if_the_rest_of_an_edited_file_is_gone_and_the_edit_stays_readable(lake):
    lake.put({"log": os.urandom(100_000)})
    import_and_see(lake)
    lake.vanish()
    with lake.files("log").open("ab", buffering=0) as file:
        file.write(b"our line")
        with fails(errno.EIO):
            os.fsync(file.fileno())
    with lake.cluster.mounting("cache_size=0") as mount, (mount / lake.target[1:] / "log").open("rb", 0) as file:
        assert os.pread(file.fileno(), 100, 100_000) == b"our line"
    lake.files("log").unlink()


@pytest.mark.parametrize("move", [os.link, os.rename])
def test_fsync_waits_after_a_file_has_got_a_name_in_another_group(cluster, lake, move):
    files = lake.put({f"{number}": os.urandom(5000) for number in range(4)})
    import_and_see(lake)
    other = f"/us/{lake.name}"
    cluster.mounted(other).mkdir()
    lake.front.fault = lambda one: is_read(one) and time.sleep(0.5)
    for name in files:
        move(lake.files(name), cluster.mount / other[1:] / name)
        fsync(cluster.mount / other[1:] / name)
        lake.delete(name)
    assert read_afresh(lake, other) == files


@pytest.mark.parametrize("is_deleted", [False, True])
def test_write_to_an_open_file_protects_it_or_fails(lake, is_deleted):
    names = ["written", "idle"]
    lake.put(dict.fromkeys([*names, "other"], b"old"))
    import_and_see(lake)
    with lake.files("written").open("r+b", 0) as written, lake.files("idle").open("r+b", 0) as idle:
        written.write(b"ours")
        for name in names:
            lake.delete(name) if is_deleted else lake.put({name: b"theirs"})
        assert lake.run_import("--delete", code=6)["conflicts"] == 1
        with fails(errno.ESTALE):
            idle.write(b"lost")
    assert lake.files("written").read_bytes() == b"ours"


def test_restored_directory_is_kept_current_and_nothing_is_undone_in_it(own_lake):
    lake, cluster = own_lake, own_lake.cluster
    lake.put(dict.fromkeys(["in/changed", "in/removed", "in/tree/file", "in/saved", "other"], b"old"))
    import_and_see(lake)
    lake.files("in/removed").unlink()
    shutil.rmtree(lake.files("in/tree"))
    cluster.command("data", "set", lake.target, "--tree", "--regions", "us")
    lake.await_copy("in/saved", "us")
    lake.await_copy("in/changed", "us")
    cluster.command("snapshot", "create", "/", "before")
    # Objects have their times in whole seconds.
    time.sleep(1)
    lake.delete("in/saved")
    import_and_see(lake, "--delete", "--yes")
    cluster.command("restore", f"{lake.target}/in", "--from", "before", "--replace", "--yes")

    expected = lake.put({"in/changed": b"new", "in/added": b"new"}) | {"in/saved": b"old", "other": b"old"}
    for _ in range(2):
        report = import_and_see(lake, "--delete", "--yes", code=6)
        assert (report["left_away"], report["conflicts"]) == (2, 1)
        assert contents(lake.files()) == expected
        lake.put({"in/removed": b"new", "in/tree/file": b"new"})
    cluster.command("data", "status", "--wait")


def test_what_was_removed_or_moved_stays_away_until_its_object_has_gone(cluster, lake):
    lake.put(dict.fromkeys(["kept", "removed", "moved", "tree/a", "tree/b/c", "thinned/x", "thinned/y"], b"old"))
    import_and_see(lake)
    lake.files("removed").unlink()
    lake.files("thinned/x").unlink()
    lake.files("moved").rename(cluster.mounted(f"{lake.target}-moved"))
    shutil.rmtree(lake.files("tree"))
    run(BINARY, "sync", cluster.mount)

    lake.put({"removed": b"new"})
    lake.delete("thinned/y")
    for expected in [{"deleted": 1}, {}]:
        report = import_and_see(lake, "--delete")
        assert counts(report) == expected and report["left_away"] == 5
        assert contents(lake.files()) == {"kept": b"old"}

    lake.delete("removed")
    import_and_see(lake, "--delete")
    lake.put({"removed": b"another"})
    assert counts(import_and_see(lake)) == {"created": 1}
    assert counts(import_and_see(lake, "--bring-back")) == {"created": 4}
    assert import_and_see(lake)["unchanged"] == 6


def test_removed_file_stays_away_after_its_directory_has_moved_to_another_group(cluster, lake):
    lake.put({"in/removed": b"old", "in/changed": b"old"})
    import_and_see(lake)
    lake.files("in/removed").unlink()
    cluster.command("place", "set", f"{lake.target}/in", "--group", "us")
    lake.put({"in/changed": b"new"})
    assert counts(import_and_see(lake)) == {"replaced": 1}
    assert contents(lake.files()) == {"in/changed": b"new"}


def test_replacement_has_the_rights_that_its_file_has_at_that_moment(lake):
    entries = [(1, 7, -1), (2, 5, 1234), (4, 5, -1), (16, 5, -1), (32, 0, -1)]
    lake.files().mkdir()
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(lake.files(), "system.posix_acl_default", acl)
    lake.put({"file": b"old"})
    import_and_see(lake)
    file = lake.files("file")
    lake.put({"file": b"new"})

    def protect_late(request):
        is_confirmation = request.method == "HEAD" and any(is_trial(one) for one in lake.front.requests)
        if is_confirmation:
            os.removexattr(file, "system.posix_acl_access")
            os.setxattr(file, "user.team", b"vision")
            os.chown(file, 7, 8)
            file.chmod(0o4750)
            fsync(file)

    def is_trial(request):
        return request.method == "GET" and request.key

    lake.front.requests.clear()
    lake.front.fault = protect_late
    assert counts(import_and_see(lake)) == {"replaced": 1}
    assert (file.read_bytes(), file.stat().st_uid, file.stat().st_gid, mode_of(file)) == (b"new", 7, 8, 0o750)
    assert os.listxattr(file) == ["user.team"]


def test_new_files_obey_the_umask_and_the_options(lake):
    lake.put({"masked/file": b"file"})
    before = os.umask(0o077)
    try:
        import_and_see(lake)
    finally:
        os.umask(before)
    assert [mode_of(lake.files(path)) for path in ["", "masked", "masked/file"]] == [0o700, 0o700, 0o600]

    put_with(lake, "given/file", b"file", mode=0o100777, uid=5, gid=6)
    import_and_see(lake, "--owner", "7:8", "--mode", "660")
    for path, mode in [("given", 0o770), ("given/file", 0o660)]:
        attributes = lake.files(path).stat()
        assert (mode_of(lake.files(path)), attributes.st_uid, attributes.st_gid) == (mode, 7, 8)
    for option, value in [("--mode", "4755"), ("--owner", "alice"), ("--follow=0s", "--yes")]:
        lake.refusal(option, value, code=2)


def test_stored_modes_times_and_links_come_back_unless_they_are_declined(lake):
    put_with(lake, "private/", b"", mode=0o40700)
    put_with(lake, "private/s3fs", b"file", mode=0o100600, uid=5, gid=6, mtime=THEN)
    put_with(lake, "rclone", b"file", mode="104755", mtime=f"{THEN}.5")
    put_with(lake, "link", b"rclone", mode=0o120777)
    put_with(lake, "empty folder", b"", hdi_isfolder="true")
    lake.put({"other.rclonelink": b"private/s3fs"})
    import_and_see(lake)

    private = lake.files("private/s3fs").stat()
    assert (mode_of(lake.files("private")), mode_of(lake.files("private/s3fs"))) == (0o700, 0o600)
    assert (private.st_uid, private.st_gid, private.st_mtime) == (5, 6, THEN)
    assert (mode_of(lake.files("rclone")), lake.files("rclone").stat().st_mtime) == (0o755, THEN + 0.5)
    assert [os.readlink(lake.files(name)) for name in ["link", "other"]] == ["rclone", "private/s3fs"]
    assert lake.files("empty folder").is_dir()
    assert counts(import_and_see(lake, "--delete")) == {}
    lake.delete("link")
    lake.delete("other.rclonelink")
    assert counts(import_and_see(lake, "--delete")) == {"deleted": 2}

    for number in range(30):
        put_with(lake, f"declined/{number}", b"file", mode=0o100600)
    assert import_and_see(lake, "--no-metadata")["requests"]["reads"] == 2
    assert mode_of(lake.files("declined/0")) == 0o644


def test_markers_hide_nothing_and_objects_become_folders_in_one_run(lake):
    files = lake.put(dict.fromkeys(["bare/file", "bare.txt", "hadoop/file", "to folder", "to file/a/b"], b"old"))
    lake.put({"bare": b"", "hadoop_$folder$": b"", "alone": b""})
    assert counts(import_and_see(lake)) == {"created": 6}
    assert contents(lake.files()) == files | {"alone": b""}

    for path in ["to folder", "to file/a/b"]:
        lake.delete(path)
        del files[path]
    files |= lake.put(dict.fromkeys(["to folder/file", "to file", "alone/file"], b"new"))
    assert counts(lake.run_import("--dry-run", code=6)) == {"created": 1, "conflicts": 1, "failed": 1}
    for options in [["--dry-run"], []]:
        assert counts(import_and_see(lake, "--delete", *options)) == {"created": 3, "deleted": 2}
    assert contents(lake.files()) == files


def test_keys_that_cannot_decrypt_are_refused_and_one_denied_object_fails_alone(lake):
    files = lake.put({"a": b"file", "b": b"file"})
    lake.front.fault = lambda one: one.method == "GET" and one.key and error(403, "AccessDenied")
    assert "decrypt" in lake.refusal(code=3)

    lake.front.fault = lambda one: one.key == "set/a" and error(403, "AccessDenied")
    assert counts(import_and_see(lake, code=6)) == {"created": 1, "failed": 1}
    assert contents(lake.files()) == {"b": files["b"]}


def test_import_slows_down_when_it_is_throttled(lake):
    files = lake.put({f"{number}": b"x" for number in range(100)})
    lake.front.fault = lambda _: len(lake.front.requests) % 3 == 0 and error(503, "SlowDown")
    assert counts(lake.run_import()) == {"created": len(files)}


@pytest.mark.parametrize("policy", [["/eu"], ["/eu/top", "--tree"]])
def test_no_copies_leaves_a_file_out_of_a_policy_until_it_is_changed(own_lake, policy):
    lake, cluster = own_lake, own_lake.cluster
    cluster.mounted("/eu/top").mkdir()
    lake.target = "/eu/top/lake"
    cluster.command("data", "set", *policy, "--regions", "eu,us")
    lake.put({"unchanged": os.urandom(5000), "renamed": os.urandom(5000)})
    assert "--no-copies" in cluster.command(*lake.arguments(), "--dry-run").stderr
    assert "will copy" not in cluster.command(*lake.arguments(), "--no-copies").stderr
    cluster.command("data", "status", "--wait")
    cluster.command("data", "scrub")
    assert lake.gets() == []

    eventually("the file", lake.files("renamed").exists)
    lake.files("renamed").rename(lake.files("ours"))
    lake.await_copy("ours", "us")
    assert {one.key for one in lake.gets()} == {"set/renamed"}
