"""When `source adopt` and `source remove` say that objects can be deleted, and who tells of lost ones."""

import json
import os
import shutil
import socket
import subprocess
import threading

import pytest
from clouds import BUCKET, SECRET, Front, Google, error
from machines import BINARY, MIB, Cluster, eventually, free_port, run, running
from test_import import Lake, contents, counts


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Tests destroy sources, so this cluster would not pass the `fsck` at the end of `running`."""
    cluster = Cluster(tmp_path_factory.mktemp("adoption-cluster"))
    try:
        cluster.found()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def lake(cluster):
    with Front(Google()) as front:
        yield Lake(cluster, front)
        assert {request.method for request in front.requests} <= {"GET", "HEAD"}, "a source is never written"


@pytest.fixture
def own_lake(tmp_path):
    """In a cluster of its own, whose reports no other test has spoiled."""
    with Front(Google()) as front, running(tmp_path) as cluster:
        yield Lake(cluster, front)


def source(lake, verb):
    return lake.cluster.json("source", verb, lake.name)


def refusal(lake, verb, code):
    return lake.cluster.command("source", verb, lake.name, "--deadline", "5s", code=code).stderr


def stored_copy(lake, path, region="eu"):
    piece = lake.cluster.json("info", f"{lake.target}/{path}")["pieces"][0]
    return lake.cluster.root / "buckets" / region / piece["object"]


def give_etag(lake, path, etag):
    lake.objects.objects[f"set/{path}"][1]["etag"] = f'"{etag}"'


def flip_a_bit_in_ranges(lake):
    """A read of a part of an object has no checksum, so the reader cannot notice."""

    def flip(request):
        if request.method != "GET" or not request.headers.get("range", "").startswith(f"bytes={4 * MIB}-"):
            return None
        status, headers, body = lake.objects(request)
        return status, headers, bytes([body[0] ^ 1]) + body[1:]

    lake.front.fault = flip


def copy_with_a_wrong_bit(lake, region):
    files = lake.put({"file": os.urandom(5 * MIB)})
    lake.run_import()
    flip_a_bit_in_ranges(lake)
    add_copies(lake, region)
    lake.front.fault = lambda _: None
    return files


def add_copies(lake, region):
    lake.cluster.command("data", "set", lake.target, "--tree", "--regions", region, "--no-check")
    info = ["info", f"{lake.target}/file"]
    eventually("the copies", lambda: all(region in piece["stored_in"] for piece in lake.cluster.json(*info)["pieces"]))


def read_in(lake, region):
    with lake.cluster.mounting("cache_size=0", region=region) as mount:
        return contents(mount / lake.target[1:])


def test_proof_says_how_much_had_no_checksum(lake):
    lake.put({"md5": os.urandom(5 * MIB), "opaque": os.urandom(3000), "like md5": os.urandom(500)})
    give_etag(lake, "opaque", "0x8D1")
    give_etag(lake, "like md5", "a" * 32)
    lake.run_import()

    for verb in ["adopt", "remove"]:
        report = source(lake, verb)
        assert (report["checked_bytes"], report["bytes_without_checksum"]) == (5 * MIB, 3500)
        assert report["doubtful"] == {"count": 1, "keys": ["set/like md5"]}


def test_damaged_copy_is_made_again_before_the_source_may_go(lake):
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    source(lake, "adopt")
    copy = stored_copy(lake, "file")
    copy.write_bytes(bytes(100) + copy.read_bytes()[100:])

    assert "sound copy of set/file" in refusal(lake, "remove", code=9)
    assert lake.report()["state"] == "adopting"
    source(lake, "adopt")
    lake.vanish()
    source(lake, "remove")
    assert read_in(lake, "eu") == files


def test_bit_that_has_arrived_wrong_is_mended_in_every_region(lake):
    files = copy_with_a_wrong_bit(lake, "us")
    assert read_in(lake, "us") != files

    assert source(lake, "adopt")["checked_bytes"] == 5 * MIB
    lake.vanish()
    assert read_in(lake, "eu") == read_in(lake, "us") == files


def test_refused_removal_leaves_an_open_source_open(lake):
    copy_with_a_wrong_bit(lake, "eu")
    assert "sound copy" in refusal(lake, "remove", code=9)
    assert lake.report()["state"] == "open"
    lake.put({"later": b"later"})
    assert counts(lake.run_import("--delete", "--yes")) == {"created": 1}


def test_objects_that_another_source_needs_cannot_be_deleted(cluster, lake):
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    other = Lake(cluster, lake.front)
    other.run_import()

    for verb in ["adopt", "remove"]:
        assert f"source adopt {other.name}" in refusal(lake, verb, code=9)
    source(other, "adopt")
    source(lake, "remove")
    lake.vanish()
    assert contents(lake.files()) == contents(other.files()) == files


def test_source_with_another_folder_of_the_bucket_blocks_nothing(cluster, lake):
    lake.put({"file": b"file"})
    lake.run_import()
    lake.objects.put("settings/file", b"other")
    access = ["--keys", lake.keys, "--endpoint", lake.front.url, "--name", f"{lake.name}-b"]
    cluster.command("import", f"s3://{BUCKET}/settings", f"{lake.target}-b", *access)
    source(lake, "adopt")
    source(lake, "remove")


def test_past_version_that_is_gone_is_named_and_blocks_nothing(cluster, lake):
    files = lake.put({"changed": os.urandom(5000), "same": os.urandom(5000)})
    lake.run_import()
    cluster.command("snapshot", "create", "/", lake.name)
    files |= lake.put({"changed": os.urandom(5000)})
    lake.run_import()

    assert source(lake, "adopt")["gone"] == {"count": 1, "keys": ["set/changed"]}
    assert "set/changed" in cluster.command("source", "remove", lake.name).stdout
    lake.vanish()
    assert contents(lake.files()) == files


def test_past_version_that_is_only_denied_is_not_given_up(cluster, lake):
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    cluster.command("snapshot", "create", "/", lake.name)
    lake.files("file").unlink()
    lake.front.fault = lambda request: request.key and error(403, "AccessDenied")
    assert "AccessDenied" in refusal(lake, "adopt", code=6)

    lake.front.fault = lambda _: None
    cluster.insist("source", "adopt", lake.name)
    lake.vanish()
    assert contents(cluster.mounted(f"/.snapshots/{lake.name}{lake.target}")) == files


def test_failed_adoption_lets_imports_delete_again(lake):
    lake.put({"kept": b"kept", "gone": b"gone"})
    lake.run_import()
    lake.delete("gone")

    assert "set/gone" in refusal(lake, "adopt", code=6)
    assert (lake.report()["state"], lake.report()["unreadable_slices"]) == ("open", 1)
    assert counts(lake.run_import("--delete", "--yes")) == {"deleted": 1}
    source(lake, "adopt")


def test_adoption_that_fails_after_one_has_succeeded_lets_no_import_delete(lake):
    lake.put({"file": b"file"})
    lake.run_import()
    source(lake, "adopt")
    lake.vanish()
    stored_copy(lake, "file").unlink()

    assert "set/file" in refusal(lake, "adopt", code=6)
    assert lake.report()["state"] == "adopting"


def test_files_that_have_moved_to_another_group_are_adopted_at_once(own_lake):
    cluster = own_lake.cluster
    cluster.switch_history_off()
    files = own_lake.put({f"{number}": os.urandom(5000) for number in range(10)})
    own_lake.run_import()
    cluster.command("place", "set", own_lake.target, "--group", "us")

    source(own_lake, "adopt")
    source(own_lake, "remove")
    own_lake.vanish()
    assert contents(own_lake.files()) == files


def test_adopted_source_that_refuses_all_requests_can_be_removed(lake):
    lake.put({"file": b"file"})
    lake.run_import()
    source(lake, "adopt")
    lake.front.fault = lambda _: error(400, "InvalidToken")
    assert source(lake, "remove")["bytes_without_checksum"] == 4


def test_interrupted_adoption_does_not_excuse_a_denied_checksum(cluster, lake):
    is_asked, may_go_on = threading.Event(), threading.Event()

    def hold(request):
        if request.method == "HEAD":
            is_asked.set()
            may_go_on.wait()

    lake.put({"file": os.urandom(5000)})
    give_etag(lake, "file", "0x8D1")
    lake.run_import()
    lake.front.fault = hold
    command = [BINARY, "--config", cluster.operator / "cluster.toml", "source", "adopt", lake.name]
    with subprocess.Popen(command) as adopt:
        try:
            eventually("the proof", is_asked.is_set)
        finally:
            adopt.kill()
            may_go_on.set()

    lake.front.fault = lambda _: error(403, "AccessDenied")
    for verb in ["remove", "adopt"]:
        assert "keep the objects" in refusal(lake, verb, code=6)
    lake.front.fault = lambda _: None
    source(lake, "adopt")
    lake.front.fault = lambda _: error(403, "AccessDenied")
    for verb in ["adopt", "remove"]:
        assert source(lake, verb)["bytes_without_checksum"] == 5000


def test_one_failed_request_leaves_the_other_objects_checked(lake):
    lake.put({f"{number}": b"1" for number in range(20)})
    lake.run_import()
    source(lake, "adopt")
    failures = [error(400, "RequestTimeout")]
    lake.front.fault = lambda _: failures.pop() if failures else None
    assert source(lake, "remove")["checked_bytes"] == 19


def test_doctor_and_backup_tell_of_denied_and_archived_objects(own_lake):
    def archive(request):
        status, headers, body = lake.objects(request)
        return status, headers, body.replace(b"<Size>", b"<StorageClass>GLACIER</StorageClass><Size>")

    lake, cluster = own_lake, own_lake.cluster
    lake.put({"file": os.urandom(5 * MIB)})
    lake.run_import()
    cluster.await_backup()
    faults = {"denies set/file": lambda request: error(403, "AccessDenied") if request.key else None}
    for text, fault in (faults | {"1 archived object": archive}).items():
        lake.front.fault = fault
        for command in [["doctor"], ["backup", "verify"]]:
            assert text in " ".join(cluster.command(*command, code=5).stdout.split())
    lake.front.fault = lambda _: None


def test_changed_objects_and_lost_files_of_snapshots_hold_up_no_restore(tmp_path, request):
    cluster = Cluster(tmp_path)
    request.addfinalizer(cluster.stop)
    cluster.found()
    with Front(Google()) as front:
        lake = Lake(cluster, front)
        lake.put({"past": b"past", "live": b"live"})
        lake.run_import()
        cluster.command("snapshot", "create", "/", "kept")
        lake.delete("past")
        lake.run_import("--delete", "--yes")
        cluster.await_backup()
        assert "set/past" in cluster.command("backup", "verify").stderr
        for process in reversed(cluster.processes):
            process.terminate()
            process.wait()

        lake.put({"live": b"changed"})
        assert "set/live" in cluster.command("backup", "restore", "--yes").stdout


def test_object_that_is_kept_as_an_earlier_version_is_not_reported(cluster, lake):
    lake.put({"kept": b"old", "lost": b"old"})
    lake.run_import()
    _, headers, modified = lake.objects.objects["set/kept"]
    fields = f"<Size>3</Size><LastModified>{modified}</LastModified><ETag>{headers['etag']}</ETag>"
    versions = f"<Version><Key>set/kept</Key><VersionId>1</VersionId>{fields}</Version>"
    answer = 200, {}, f"<ListVersionsResult>{versions}</ListVersionsResult>".encode()
    lake.front.fault = lambda request: answer if "versions" in request.query else None
    lake.put({"kept": b"new", "lost": b"new"})

    problems = json.loads(cluster.command("fsck", "--online", "--json", code=5).stdout)["problems"]
    assert [problem["path"] for problem in problems if f"{lake.name} " in problem["what"]] == [f"{lake.target}/lost"]


def test_doctor_and_backup_tell_of_files_that_cannot_be_read(own_lake):
    lake, cluster = own_lake, own_lake.cluster
    files = lake.put({"file": os.urandom(5000), "fine": b"fine"})
    lake.run_import()
    cluster.await_backup()
    [need] = [line for line in cluster.command("doctor").stdout.splitlines() if f"s3://{BUCKET}" in line]
    assert "slice" not in need and "/eu" not in need
    cluster.command("backup", "verify")

    lake.delete("file")
    as_client = [BINARY, "--config", cluster.machine("client.us") / "cluster.toml"]
    assert "set/file" in run(*as_client, "doctor", code=5).stdout
    assert "set/file" in cluster.command("doctor", code=5).stdout
    assert "set/file" in cluster.command("backup", "verify", code=5).stdout
    eventually("the group's count", lambda: lake.report()["unreadable_slices"] == 1)

    lake.put(files)
    cluster.command("doctor")
    eventually("the group's count", lambda: lake.report()["unreadable_slices"] == 0)

    lake.front.fault = lambda _: error(403, "AccessDenied")
    assert json.loads(cluster.command("doctor", "--json", code=5).stdout)["has_unreadable_imports"]
    lake.front.fault = lambda _: None


def test_restore_without_the_keys_of_a_source_is_refused(tmp_path, request):
    cluster = Cluster(tmp_path)
    request.addfinalizer(cluster.stop)
    cluster.found()
    with Front(Google()) as front:
        lake = Lake(cluster, front)
        lake.put({"file": os.urandom(5000)})
        lake.run_import()
        cluster.await_backup()
        for process in reversed(cluster.processes):
            process.terminate()
            process.wait()

        saved = shutil.move(lake.keys, tmp_path / "saved.keys")
        refused = cluster.command("backup", "restore", "--yes", code=5).stderr
        assert f"source {lake.name} cannot be read" in refused and "--accept-loss" in refused
        shutil.move(saved, lake.keys)
        cluster.command("backup", "restore", "--yes")


def test_removed_file_stays_away_after_its_former_group_was_deleted(own_lake):
    lake, cluster = own_lake, own_lake.cluster
    cluster.switch_history_off()
    cluster.command("group", "create", "first", "--on", "eu-1")
    lake.files().mkdir()
    cluster.command("place", "set", lake.target, "--group", "first")
    lake.put({"kept": b"kept", "removed": b"removed"})
    lake.run_import()
    lake.files("removed").unlink()

    cluster.command("place", "set", lake.target, "--group", "eu")
    cluster.command("group", "delete", "first")
    lake.run_import()
    assert contents(lake.files()) == {"kept": b"kept"}


def test_keys_of_a_removed_source_are_withdrawn_until_it_comes_back(tmp_path, request):
    cluster = Cluster(tmp_path)
    request.addfinalizer(cluster.stop)
    address = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
    setup = ["setup", "--region", "eu", "--bucket", tmp_path / "bucket", "--dir", cluster.operator, "--foreground"]
    with (tmp_path / "log").open("w") as log:
        cluster.processes.append(subprocess.Popen([BINARY, *setup, "--address", address], stdout=log, stderr=log))
    eventually("the setup", lambda: "\nready" in (tmp_path / "log").read_text())

    def does_new_machine_get_keys():
        home = tmp_path / f"client-{next(cluster.numbers)}"
        run(BINARY, "join", "--dir", home, input=cluster.command("token", "client").stdout)
        return any(SECRET in file.read_text() for file in home.glob("keys/*"))

    with Front(Google()) as front:
        lake = Lake(cluster, front)
        lake.put({"file": b"file"})
        lake.run_import()
        source(lake, "adopt")
        source(lake, "remove")
        assert not does_new_machine_get_keys()

        lake.run_import()
        assert does_new_machine_get_keys()
