"""`globalfs import` and `globalfs source`. The source ignores `If-Match`, as some real servers do."""

import errno
import io
import json
import os
import pty
import shutil
import signal
import socket
import subprocess
import termios
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pyarrow
import pyarrow.parquet
import pytest
from clouds import BUCKET, KEY, SECRET, Front, Google, error, three_clouds
from machines import (
    BINARY,
    MIB,
    NODE,
    REGIONS,
    Cluster,
    eventually,
    fails,
    free_port,
    running,
)

MOVED = "/eu/lake/moved/file"


class Lake:
    """A bucket with a server of its own, which is a source of its own name."""

    def __init__(self, cluster, front):
        self.cluster, self.front, self.objects = cluster, front, front.behind
        self.name = f"lake-{next(cluster.numbers)}"
        self.target = f"/eu/{self.name}"
        self.keys = cluster.root / f"{self.name}.keys"
        self.keys.write_text(f"aws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")

    def put(self, files):
        for path, content in files.items():
            self.objects.put(f"set/{path}", content)
        return files

    def delete(self, path):
        del self.objects.objects[f"set/{path}"]

    def arguments(self):
        access = ["--keys", self.keys, "--endpoint", self.front.url]
        return ["import", f"s3://{BUCKET}/set", self.target, "--name", self.name, "--region", "eu", *access]

    def run_import(self, *options, code=0):
        return json.loads(
            self.cluster.command(*self.arguments(), "--json", *options, code=code).stdout.splitlines()[-1]
        )

    def refusal(self, *options, code):
        return self.cluster.command(*self.arguments(), *options, code=code).stderr

    @contextmanager
    def held_import(self, *options, listing=2, is_stale=True, code=0):
        """An import that waits for its nth listing during the block. The first listing only tries the keys."""
        listings, is_held, may_go_on = [], threading.Event(), threading.Event()

        def hold(request):
            listings.extend([] if request.key else [request])
            if request.key or len(listings) != listing:
                return None
            early = self.objects(request)
            is_held.set()
            may_go_on.wait()
            return early if is_stale else None

        self.front.fault = hold
        with ThreadPoolExecutor() as pool:
            importing = pool.submit(self.cluster.command, *self.arguments(), *options, code=code)
            try:
                eventually("the listing", is_held.is_set)
                yield
            finally:
                may_go_on.set()
            importing.result()

    def files(self, path=""):
        return self.cluster.mounted(f"{self.target}/{path}")

    def gets(self):
        """Without the single byte by which an import tries its keys."""
        return [one for one in self.front.requests if is_read(one)]

    def await_copy(self, path, region):
        """`data status --wait` would fail for the objects that other tests have deleted."""
        info = ["info", f"{self.target}/{path}"]
        eventually("the copy", lambda: region in self.cluster.json(*info)["pieces"][0]["stored_in"])

    def report(self):
        [own] = [one for one in self.cluster.json("source", "list")["sources"] if one["name"] == self.name]
        return own

    def vanish(self):
        self.objects.objects.clear()


def is_read(request):
    return request.method == "GET" and request.key and request.headers.get("range") != "bytes=0-0"


def contents(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def output_of(cluster, *arguments):
    """For a report whose exit code depends on what other tests have left."""
    command = [BINARY, "--config", cluster.operator / "cluster.toml", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def fail_over(cluster):
    """Gives up `eu`. Returns the report, or None if the command is to be repeated."""
    options = ["--yes", "--json", "--list", cluster.root / "at-risk.json"]
    report = json.loads(output_of(cluster, "region", "failover", "eu", *options) or "{}")
    return report if report.get("done") else None


def counts(report):
    return {name: report[name] for name in ["created", "replaced", "deleted", "conflicts", "failed"] if report[name]}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Tests destroy sources, so this cluster would not pass the `fsck` at the end of `running`."""
    cluster = Cluster(tmp_path_factory.mktemp("import-cluster"))
    try:
        cluster.found()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def servers():
    """They outlive their tests, because `fsck` lists all sources."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def lake(cluster, servers):
    front = servers.enter_context(Front(Google()))
    yield Lake(cluster, front)
    front.fault = lambda _: None
    assert {one.method for one in front.requests} <= {"GET", "HEAD"}, "a source is never written"


@pytest.fixture
def own_lake(tmp_path):
    """In a cluster of its own."""
    with Front(Google()) as front, running(tmp_path) as cluster:
        yield Lake(cluster, front)


def test_names_appear_without_a_get_and_read_in_every_region(cluster, lake):
    sizes = [0, 1, 4096, 4 * MIB - 1, 4 * MIB, 4 * MIB + 1, 9 * MIB]
    files = lake.put({f"by size/{size}": os.urandom(size) for size in sizes})
    files |= lake.put({f"{number % 3}/ü +&%?#<{number}": b"%d" % number for number in range(50)})
    lake.put({"empty folder/": b""})
    lake.objects.put("setting", b"beside the folder")

    assert counts(lake.run_import("--dry-run")) == {"created": len(files)}
    assert not lake.files().exists()
    assert counts(lake.run_import()) == {"created": len(files)}
    assert lake.gets() == [] and lake.files("empty folder").is_dir()
    assert lake.report()["bytes"] == sum(map(len, files.values()))

    assert contents(lake.files()) == files
    with cluster.mounting("cache_size=1GiB", region="ap") as mount:
        assert contents(mount / lake.target[1:]) == files
    assert all(one.headers["if-match"] for one in lake.gets())
    assert lake.run_import()["unchanged"] == len(files)


def test_new_directory_is_placed_by_the_rule_above_it(cluster, lake):
    cluster.mounted("/work").mkdir()
    cluster.command("place", "auto", "/work")
    lake.target = "/work/unit/images"
    lake.put({"file": b"file"})
    lake.run_import()
    assert cluster.json("info", f"{lake.target}/file")["group"] == "eu"


def test_scattered_read_fetches_only_its_blocks(lake):
    content = lake.put({"large": os.urandom(40 * MIB)})["large"]
    lake.run_import()
    with lake.files("large").open("rb", buffering=0) as file:
        # The first read looks in the local bucket, and a directory serves only whole blobs.
        os.pread(file.fileno(), 1, 17 * MIB)
        lake.front.requests.clear()
        for offset in [30 * MIB + 5, 9 * MIB - 100, 40 * MIB - 10]:
            assert os.pread(file.fileno(), 4096, offset) == content[offset : offset + 4096]

    ranges = [map(int, one.headers["range"].removeprefix("bytes=").split("-")) for one in lake.gets()]
    assert 0 < sum(last + 1 - first for first, last in ranges) < MIB


def test_repetition_brings_changes_and_keeps_what_was_changed_here(cluster, lake):
    names = ["same", "new version", "gone/file", "written", "written and gone", "truncated", "empty"]
    lake.put({name: b"" if name == "empty" else os.urandom(5000) for name in names})
    lake.run_import()
    lake.files("new version").chmod(0o600)
    for name in ["written", "written and gone", "empty"]:
        with lake.files(name).open("r+b") as file:
            file.write(b"ours")
    os.truncate(lake.files("truncated"), 100)
    lake.files("only here").write_bytes(b"ours")
    expected = contents(lake.files())

    expected |= lake.put({"new version": b"theirs", "added": b"theirs"})
    lake.put({"written": b"theirs", "truncated": b"theirs"})
    lake.delete("gone/file")
    lake.delete("written and gone")
    del expected["gone/file"]
    report = lake.run_import("--delete", code=6)

    assert counts(report) == {"created": 1, "replaced": 1, "deleted": 1, "conflicts": 5}
    assert {one["path"] for one in report["problems"]} == {*names[3:], "only here"}
    assert contents(lake.files()) == expected and not lake.files("gone").exists()
    assert lake.files("new version").stat().st_mode & 0o777 == 0o600


def test_file_with_a_policy_of_its_own_is_not_deleted_and_passes_it_on(cluster, lake):
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    cluster.command("data", "set", f"{lake.target}/file", "--regions", "us")
    lake.await_copy("file", "us")

    lake.delete("file")
    assert counts(lake.run_import("--delete", "--yes", code=6)) == {"conflicts": 1}
    assert contents(lake.files()) == files

    changed = lake.put({"file": os.urandom(5000)})
    assert counts(lake.run_import()) == {"replaced": 1}
    lake.await_copy("file", "us")
    lake.vanish()
    eventually("the new version", lambda: contents(lake.files()) == changed)


def test_emptied_directory_stays_if_anything_was_set_on_it(cluster, lake):
    names = ["mode", "owner", "placement", "policy", "xattr"]
    lake.put({f"{name}/file": b"file" for name in [*names, "plain"]} | {"kept": b"kept"})
    lake.run_import()
    lake.files("mode").chmod(0o700)
    os.chown(lake.files("owner"), 7, 7)
    cluster.command("place", "set", f"{lake.target}/placement", "--group", "us")
    cluster.command("data", "set", f"{lake.target}/policy", "--tree", "--regions", "us")
    lake.await_copy("policy/file", "us")
    os.setxattr(lake.files("xattr"), "user.team", b"vision")

    for name in [*names, "plain"]:
        lake.delete(f"{name}/file")
    assert counts(lake.run_import("--delete", "--yes")) == {"deleted": 6}
    assert sorted(os.listdir(lake.files())) == ["kept", *names]


def test_old_listing_undoes_nothing_that_a_later_import_has_done(lake):
    lake.put({"changed": b"old"})
    lake.run_import()
    with lake.held_import("--delete"):
        files = lake.put({"changed": b"new", "added": b"added"})
        lake.run_import()
    assert contents(lake.files()) == files


def test_import_deletes_nothing_if_its_source_is_adopted_meanwhile(cluster, lake):
    files = lake.put({"file": b"file"})
    lake.run_import()
    with lake.held_import("--delete", "--yes", is_stale=False, code=9):
        cluster.command("source", "adopt", lake.name)
        lake.vanish()
    assert contents(lake.files()) == files


@pytest.mark.long
def test_import_deletes_nothing_that_is_adopted_while_it_deletes(own_lake):
    lake, cluster = own_lake, own_lake.cluster
    # The past versions, whose objects are gone, would hold up the adoption.
    cluster.switch_history_off()
    names = [*lake.put({f"{number}": b"old" for number in range(8)})]
    files = lake.put({"kept": b"kept"})
    lake.run_import()
    for name in names:
        lake.delete(name)
    is_held, may_go_on = threading.Event(), threading.Event()

    def hold_first_confirmation(request):
        if request.method == "HEAD" and request.key != "set/kept" and not is_held.is_set():
            is_held.set()
            may_go_on.wait()

    lake.front.fault = hold_first_confirmation
    with ThreadPoolExecutor() as pool:
        deleting = pool.submit(lake.refusal, "--delete", code=9)
        try:
            eventually("the first confirmation", is_held.is_set)
            files |= lake.put(dict.fromkeys(names, b"new"))
            lake.run_import()
            cluster.command("source", "adopt", lake.name)
            lake.vanish()
        finally:
            may_go_on.set()
        deleting.result()
    assert contents(lake.files()) == files


def test_second_of_two_first_imports_does_not_take_the_name_over(cluster, lake, servers):
    late = Lake(cluster, servers.enter_context(Front(Google())))
    late.name = lake.name
    late.put({"other": b"other"})
    files = lake.put({"file": b"file"})
    with late.held_import(listing=1, code=9):
        lake.run_import()
    with cluster.mounting("cache_size=0") as mount:
        assert contents(mount / lake.target[1:]) == files


def test_second_of_two_first_imports_does_not_replace_the_keys_that_setup_distributes(tmp_path, servers, request):
    cluster = Cluster(tmp_path)
    request.addfinalizer(cluster.stop)
    address = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
    setup = ["setup", "--region", "eu", "--bucket", tmp_path / "bucket", "--dir", cluster.operator, "--foreground"]
    with (tmp_path / "log").open("w") as log:
        cluster.processes.append(subprocess.Popen([BINARY, *setup, "--address", address], stdout=log, stderr=log))
    eventually("the setup", lambda: "\nready" in (tmp_path / "log").read_text())

    first, late = (Lake(cluster, servers.enter_context(Front(Google()))) for _ in range(2))
    late.name = first.name
    late.keys.write_text(f"aws_access_key_id = late-key\naws_secret_access_key = {SECRET}\n")
    late.put({"other": b"other"})
    first.put({"file": b"file"})
    with late.held_import(listing=1, code=9):
        first.run_import()

    first.put({"new": b"new"})
    cluster.command("import", f"s3://{BUCKET}/set", first.target, "--name", first.name)
    assert all(f"Credential={KEY}/" in one.headers["authorization"] for one in first.front.requests)


def test_failed_listing_deletes_nothing(lake):
    files = lake.put({f"{number:02}": b"x" for number in range(130)})
    lake.run_import()
    lake.front.fault = lambda one: one.query.get("continuation-token", "") > "set/80" and error(403, "AccessDenied")
    assert "nothing is deleted" in lake.refusal("--delete", code=3)
    assert contents(lake.files()) == files


def test_changed_or_missing_object_gives_an_error_and_is_reported(cluster, lake):
    lake.put({"changed": os.urandom(6 * MIB), "missing": b"old", "fine": b"fine"})
    lake.run_import()
    cluster.command("data", "scrub", "us")
    lake.put({"changed": os.urandom(6 * MIB)})
    lake.delete("missing")

    for name in ["changed", "missing"]:
        with fails(errno.EIO):
            lake.files(name).read_bytes()
    problems = json.loads(cluster.command("fsck", "--online", "--json", code=5).stdout)["problems"]
    own = [one["path"] for one in problems if lake.name in one["what"]]
    assert sorted(own) == [f"{lake.target}/changed", f"{lake.target}/missing"]
    assert f"of {lake.target}/missing" in cluster.command("data", "scrub", "eu", code=5).stdout

    refusal = cluster.command("source", "adopt", lake.name, "--deadline", "10s", code=6).stderr
    assert "has changed" in refusal or "not found" in refusal
    assert "still need" in cluster.command("source", "remove", lake.name, code=9).stderr


def test_objects_that_cannot_be_files_are_named_and_the_rest_is_imported(lake):
    odd = ["a//b", "a/../b", "n" * 256, "/".join(["long" * 50] * 3), "folder"]
    lake.put({"folder/below": b"file", "good": b"good"} | dict.fromkeys(odd, b"odd"))
    report = lake.run_import(code=6)
    assert report["created"] == 2 and report["failed"] + report["conflicts"] == len(odd), report
    assert lake.files("good").read_bytes() == b"good"


def test_checks_and_a_new_policy_copy_only_what_the_policy_names(cluster, lake):
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    risk = json.loads(output_of(cluster, "region", "risk", "eu", "--json"))
    assert f"{lake.target}/file" not in risk["files"]
    assert lake.target not in output_of(cluster, "data", "scrub")
    assert lake.gets() == []

    cluster.command("data", "set", lake.target, "--tree", "--regions", "us", "--no-check")
    eventually("the copy", lambda: cluster.json("info", f"{lake.target}/file")["pieces"][0]["stored_in"] == ["us"])
    assert lake.report()["slices"] == 1
    lake.vanish()
    assert contents(lake.files()) == files


def test_tree_with_sync_is_kept_only_once_its_slices_are_in_buckets(cluster, lake):
    # Other tests leave copies that fail in the group `eu`, and those would count against this promise.
    lake.target = f"/us/{lake.name}"

    def verdict():
        promises = json.loads(output_of(cluster, "doctor", "--json"))["promises"]
        return next(one["verdict"] for one in promises if one["subject"] == lake.target)

    files = lake.put({"file": os.urandom(5000)})
    lake.files().mkdir()
    cluster.command("data", "set", lake.target, "--tree", "--regions", "eu,us", "--sync", "1")
    lake.front.fault = lambda one: is_read(one) and error(503, "SlowDown")
    assert "will copy 4.9KiB" in cluster.command(*lake.arguments()).stderr
    assert verdict() != "kept"

    lake.front.fault = lambda _: None
    eventually("the copies", lambda: verdict() == "kept")
    lake.vanish()
    assert contents(lake.files()) == files


def test_file_that_enters_a_tree_with_sync_is_in_both_buckets_after_fsync(cluster, lake):
    lake.put({"file": os.urandom(100_000)})
    lake.run_import()
    tree = f"{lake.target}-safe"
    cluster.mounted(tree).mkdir()
    cluster.command("data", "set", tree, "--tree", "--regions", "eu,us", "--sync", "1")
    slice_path = cluster.json("info", f"{lake.target}/file")["pieces"][0]["object"]

    with cluster.mounting("cache_size=1GiB") as mount, (mount / lake.target[1:] / "file").open("rb") as file:
        # Only this mount's cache has the bytes now, so no replicator can make the first copy.
        file.read()
        lake.front.fault = lambda one: one.key and error(403, "AccessDenied")
        os.rename(file.name, mount / tree[1:] / "file")
        os.fsync(file.fileno())
        assert [(cluster.root / "buckets" / region / slice_path).exists() for region in ["eu", "us"]] == [True, True]


def test_mount_that_has_not_heard_of_the_source_yet_copies_its_file_into_a_tree_with_sync(cluster, lake):
    files = lake.put({"file": os.urandom(100_000)})
    tree = f"{lake.target}-safe"
    cluster.mounted(tree).mkdir()
    cluster.command("data", "set", tree, "--tree", "--regions", "eu,us", "--sync", "1")

    # A new mount asks for the topology again after 5 s.
    with cluster.mounting("cache_size=0,prefetch=off") as mount:
        lake.run_import()
        subprocess.run([BINARY, "sync", mount], check=True)
        with (mount / lake.target[1:] / "file").open("rb") as file:
            os.rename(file.name, mount / tree[1:] / "file")
            os.fsync(file.fileno())
    lake.vanish()
    assert contents(cluster.mounted(tree)) == files


def test_other_keys_replace_those_of_earlier_files_only_on_request(lake):
    lake.put({"file": b"file"})
    lake.run_import()
    lake.keys = shutil.copy(lake.keys, f"{lake.keys}.other")
    assert "--replace-keys" in lake.refusal(code=9)
    assert lake.run_import("--replace-keys")["unchanged"] == lake.run_import()["unchanged"] == 1


def test_adopted_files_are_not_deleted_with_their_objects(cluster, lake, servers):
    files = lake.put({"file": b"file"})
    lake.run_import()
    cluster.command("source", "adopt", lake.name)
    lake.vanish()
    assert "adopted" in lake.refusal("--delete", "--yes", code=9)

    cluster.command("source", "remove", lake.name)
    files |= lake.put({"later": b"later"})
    lake.run_import()
    assert "adopted" in lake.refusal("--delete", "--yes", code=9)

    cluster.command("source", "adopt", lake.name)
    cluster.command("source", "remove", lake.name)
    lake.front = servers.enter_context(Front(Google()))
    lake.front.behind.put("set/file", b"of another server")
    assert "--name" in lake.refusal(code=9)
    assert contents(lake.files()) == files


def test_adopted_copy_that_was_lost_is_made_again_before_the_source_may_go(cluster, lake):
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    cluster.command("source", "adopt", lake.name)
    (cluster.root / "buckets/eu" / cluster.json("info", f"{lake.target}/file")["pieces"][0]["object"]).unlink()

    assert "no bucket has" in cluster.command("source", "remove", lake.name, code=9).stderr
    cluster.command("source", "adopt", lake.name)
    lake.vanish()
    assert contents(lake.files()) == files
    cluster.command("source", "remove", lake.name)


@pytest.mark.long
@pytest.mark.parametrize("was_adopted", [False, True])
def test_source_is_needed_while_the_region_of_its_files_is_given_up(tmp_path, was_adopted):
    with Front(Google()) as front, ExitStack() as stack:
        cluster = Cluster(tmp_path)
        stack.callback(cluster.stop)
        cluster.found()
        lake = Lake(cluster, front)
        files = lake.put({"file": os.urandom(5000)})
        lake.run_import()
        if was_adopted:
            cluster.command("source", "adopt", lake.name)
        assert contents(lake.files()) == files

        cluster.nodes["eu-1"][1].kill()
        shutil.rmtree(tmp_path / "buckets/eu")
        # Otherwise the failover would rescue the slice from its source.
        front.fault = lambda _: error(403, "AccessDenied")
        eventually("the failover", lambda: fail_over(cluster))
        front.fault = lambda _: None

        assert "given up" in cluster.command("source", "adopt", lake.name, code=6).stderr
        cluster.command("source", "remove", lake.name, code=9)


def test_encrypted_subvolume_refuses_and_a_quota_counts_the_full_size(cluster, lake):
    lake.put({"small": os.urandom(5000), "large": os.urandom(3 * MIB)})
    lake.target = cluster.subvolume("--encrypt", "--key-saved")
    assert "globalfs copy" in lake.refusal(code=2)

    lake.target = cluster.subvolume()
    cluster.command("quota", "set", lake.target, "--bytes", "1MiB")
    [problem] = lake.run_import(code=6)["problems"]
    assert problem["path"] == "large" and "quota" in problem["reason"]


def test_wrong_requests_are_refused_before_a_source_is_registered(cluster, lake):
    assert "no objects" in lake.refusal(code=2)
    lake.put({"file": b"file"})
    lake.front.fault = lambda one: one.key and error(403, "AccessDenied")
    assert "cannot read" in lake.refusal(code=3)

    without_keys = ["import", f"s3://{BUCKET}/set", lake.target, "--name", lake.name]
    assert "--keys" in cluster.command(*without_keys, code=2).stderr
    assert "globalfs copy" in cluster.command("import", "/a/directory", lake.target, code=2).stderr
    assert lake.name not in cluster.command("source", "list").stdout


@pytest.mark.long
def test_files_snapshots_clones_and_a_restore_outlive_an_adopted_source(tmp_path):
    with Front(Google()) as front, running(tmp_path) as cluster:
        lake, table, parquet = (Lake(cluster, front), pyarrow.table({"number": range(100_000)}), io.BytesIO())
        pyarrow.parquet.write_table(table, parquet)
        files = lake.put({"model": os.urandom(9 * MIB), "data/0.parquet": parquet.getvalue(), "moved": b"moved"})
        lake.run_import()
        assert pyarrow.parquet.read_table(lake.files("data")) == table

        cluster.command("snapshot", "create", "/", "imported")
        cluster.command("clone", lake.target, "/us/clone")
        lake.files("moved").rename(cluster.mount / "us/moved")
        with lake.files("model").open("r+b") as model:
            model.write(bytes(5 * MIB))
        present = {"model": bytes(5 * MIB) + files["model"][5 * MIB :], "data/0.parquet": files["data/0.parquet"]}
        assert f"source adopt {lake.name}" in output_of(cluster, "doctor")
        eventually("the backup", lambda: lake.name in cluster.json("backup", "verify").get("needed_sources", {}))

        cluster.command("source", "adopt", lake.name)
        lake.vanish()
        cluster.command("source", "remove", lake.name)
        eventually("the backup", lambda: "needed_sources" not in cluster.json("backup", "verify"))

        def check():
            with cluster.mounting("cache_size=0", region="ap") as mount:
                assert contents(mount / lake.target[1:]) == present and (mount / "us/moved").read_bytes() == b"moved"
                assert contents(mount / ".snapshots/imported" / lake.target[1:]) == files
                assert contents(mount / "us/clone") == files

        check()
        for process in reversed(cluster.processes):
            process.terminate()
            process.wait()
        cluster.command("backup", "restore", "--yes")
        for region in REGIONS:
            machine = cluster.machine(f"node.{region}-1")
            shutil.copy(cluster.operator / "tls/content.keys", machine / "tls")
            cluster.spawn(machine, *NODE, f"{region}-1", "--found")
        cluster.insist("place", "apply")
        check()


def move_file_with_one_copy(lake, region):
    """Leaves MOVED in the group `us` with its only bytes in the region's bucket. A rename would copy them."""
    cluster = lake.cluster
    cluster.switch_history_off()
    cluster.command("data", "set", "/eu", "--regions", region)
    lake.target = "/eu/lake"
    content = lake.put({"moved/file": os.urandom(5000), "unmoved": b"unmoved"})["moved/file"]
    lake.run_import()
    eventually("the copy", lambda: cluster.json("info", MOVED)["pieces"][0]["stored_in"] == [region])
    lake.delete("moved/file")
    cluster.command("place", "set", "/eu/lake/moved", "--group", "us")
    assert cluster.json("info", MOVED)["group"] == "us"
    return content


@pytest.mark.long
@pytest.mark.parametrize("region", ["eu", "ap"])
def test_slice_that_was_copied_before_a_move_follows_its_region_to_a_new_bucket(tmp_path, region):
    with Front(Google()) as front, running(tmp_path) as cluster:
        content = move_file_with_one_copy(Lake(cluster, front), region)
        cluster.command("fsck", "--online")

        (tmp_path / "new").mkdir()
        cluster.command("region", "set", region, "--bucket", tmp_path / "new")
        shutil.rmtree(tmp_path / "buckets" / region / "blobs")
        with cluster.mounting("cache_size=0", region="us") as mount:
            assert (mount / MOVED[1:]).read_bytes() == content


@pytest.mark.long
def test_bucket_that_is_away_is_not_given_up_with_the_last_copy_of_a_moved_file(own_lake, tmp_path):
    cluster = own_lake.cluster
    move_file_with_one_copy(own_lake, "ap")
    assert cluster.json("info", MOVED)["pieces"][0]["stored_in"] == ["ap"]
    own_lake.front.fault = lambda _: error(404, "NoSuchBucket")
    (tmp_path / "new").mkdir()

    # The bucket is a mount point, so it is hidden under an empty one.
    subprocess.run(["mount", "-t", "tmpfs", "empty", tmp_path / "buckets/ap"], check=True)
    try:
        assert MOVED in cluster.command("region", "set", "ap", "--bucket", tmp_path / "new", code=9).stdout
    finally:
        subprocess.run(["umount", "--lazy", tmp_path / "buckets/ap"], check=True)
        own_lake.front.fault = lambda _: None


def test_slice_that_a_bucket_has_without_a_record_is_at_risk_with_it(cluster, lake):
    lake.put({"copied": os.urandom(5000), "other": os.urandom(5000)})
    lake.run_import()
    [piece] = cluster.json("info", f"{lake.target}/copied")["pieces"]
    planted = cluster.root / "buckets/us" / piece["object"]
    planted.parent.mkdir(parents=True, exist_ok=True)
    planted.write_bytes(bytes(5004))

    files = json.loads(output_of(cluster, "region", "risk", "us", "--json"))["files"]
    planted.unlink()
    assert [path for path in files if path.startswith(f"{lake.target}/")] == [f"{lake.target}/copied"]


def test_last_copy_outlives_its_policy_and_passes_the_checks(own_lake):
    cluster = own_lake.cluster
    cluster.command("data", "set", "/eu", "--regions", "us")
    own_lake.put({"file": os.urandom(5000)})
    own_lake.run_import()
    cluster.command("data", "status", "--wait")

    cluster.command("data", "set", "/eu", "--remove", "us")
    cluster.command("data", "status", "--wait")
    assert cluster.json("info", f"{own_lake.target}/file")["pieces"][0]["stored_in"] == ["us"]
    cluster.command("fsck", "--online")


def test_leftover_in_another_bucket_does_not_stand_in_for_a_lost_adoption(cluster, lake):
    lake.put({name: os.urandom(5000) for name in ["lost", "other"]})
    lake.run_import()
    cluster.command("data", "set", lake.target, "--tree", "--regions", "us")
    lake.await_copy("lost", "us")
    cluster.command("source", "adopt", lake.name)
    cluster.command("data", "set", f"{lake.target}/lost", "--remove", "us")

    adopted = cluster.root / "buckets/eu" / cluster.json("info", f"{lake.target}/lost")["pieces"][0]["object"]
    adopted.unlink()
    cluster.command("source", "remove", lake.name, code=9)
    cluster.command("source", "adopt", lake.name)
    assert adopted.exists()


def test_file_that_moves_to_a_group_which_was_read_already_keeps_its_source_from_removal(own_lake, servers):
    cluster = own_lake.cluster
    cluster.switch_history_off()
    # The groups are read in the order us, eu, ap. These files make the second take long enough to be seen.
    own_lake.put({f"{number // 500}/{number}": b"x" for number in range(12_000)})
    own_lake.run_import("--no-metadata")
    lake = Lake(cluster, servers.enter_context(Front(Google())))
    lake.target = "/ap/imported"
    lake.put({"file": os.urandom(5000)})
    lake.run_import()
    cluster.command("source", "adopt", lake.name)
    (cluster.root / "buckets/ap" / cluster.json("info", "/ap/imported/file")["pieces"][0]["object"]).unlink()

    file = lake.files("file")
    screen, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (40, 200))
    command = [BINARY, "--config", cluster.operator / "cluster.toml", "source", "remove", lake.name]
    with subprocess.Popen(command, stderr=terminal, env=os.environ | {"TERM": "xterm"}) as removal:
        os.close(terminal)
        # Reading fails once the command has ended.
        with suppress(OSError):
            while shown := os.read(screen, 65536):
                if b"group eu" in shown and file.exists():
                    removal.send_signal(signal.SIGSTOP)
                    file.rename(cluster.mount / "us/file")
                    removal.send_signal(signal.SIGCONT)
    os.close(screen)
    assert removal.returncode == 9
    cluster.command("source", "adopt", lake.name)


def test_guest_is_removed_although_its_host_has_the_last_copy_of_a_moved_file(own_lake):
    move_file_with_one_copy(own_lake, "eu")
    own_lake.cluster.command("region", "add", "sa", "--bucket-of", "eu", "--access", "read", "--no-follow")
    own_lake.cluster.command("region", "remove", "sa")


@pytest.mark.long
def test_adoption_that_outlasts_a_change_of_bucket_ends_in_the_new_one(own_lake, tmp_path):
    lake, cluster = own_lake, own_lake.cluster
    files = lake.put({"file": os.urandom(5000)})
    lake.run_import()
    may_read = threading.Event()
    lake.front.fault = lambda one: None if may_read.is_set() or not one.key else error(503, "SlowDown")

    (tmp_path / "new").mkdir()
    with ThreadPoolExecutor() as pool:
        adopting = pool.submit(cluster.command, "source", "adopt", lake.name, "--deadline", "5m")
        try:
            eventually("a get", lake.gets)
            cluster.command("region", "set", "eu", "--bucket", tmp_path / "new")
        finally:
            may_read.set()
        adopting.result()

    lake.vanish()
    shutil.rmtree(tmp_path / "buckets/eu")
    with cluster.mounting("cache_size=0", region="us") as mount:
        assert contents(mount / lake.target[1:]) == files


@pytest.mark.long
def test_failover_names_a_moved_file_whose_only_copy_was_in_the_lost_bucket(tmp_path):
    with Front(Google()) as front, ExitStack() as stack:
        cluster = Cluster(tmp_path)
        stack.callback(cluster.stop)
        cluster.found()
        move_file_with_one_copy(Lake(cluster, front), "eu")

        cluster.nodes["eu-1"][1].kill()
        shutil.rmtree(tmp_path / "buckets/eu")
        assert MOVED in eventually("the failover", lambda: fail_over(cluster))["risk"]["files"]


@pytest.mark.long
def test_repeated_change_of_bucket_fetches_a_moved_slice_from_the_old_one(tmp_path):
    with Front(Google()) as front, running(tmp_path) as cluster:
        content = move_file_with_one_copy(Lake(cluster, front), "eu")
        (tmp_path / "new").mkdir()
        command = ["region", "set", "eu", "--bucket", tmp_path / "new"]

        (tmp_path / "buckets/eu").rename(tmp_path / "away")
        cluster.command(*command, "--force", code=6)
        shutil.rmtree(tmp_path / "buckets/eu", ignore_errors=True)
        (tmp_path / "away").rename(tmp_path / "buckets/eu")
        cluster.command(*command)
        with cluster.mounting("cache_size=0", region="us") as mount:
            assert (mount / MOVED[1:]).read_bytes() == content


@pytest.mark.long
def test_azure_and_google_are_imported_and_a_server_without_etags_is_refused(tmp_path):
    (tmp_path / "cluster").mkdir()
    with three_clouds(tmp_path) as clouds, running(tmp_path / "cluster") as cluster:
        files = {"a/small": b"small", "a/empty": b"", "large": os.urandom(5 * MIB)}
        for scheme, code in [("az", 0), ("gs", 0), ("s3", 6)]:
            for path, content in files.items():
                clouds.put(scheme, f"set/{path}", content)
            access = ["--keys", clouds.credentials[scheme], "--endpoint", clouds.endpoint(scheme), "--name", scheme]
            done = cluster.command("import", f"{scheme}://{BUCKET}/set", f"/us/{scheme}", *access, code=code)
            assert "no strong ETag" in done.stderr if code else contents(cluster.mounted(f"/us/{scheme}")) == files

        for scheme in ["az", "gs"]:
            cluster.command("source", "adopt", scheme)
            clouds.delete(scheme, "set/large")
        with cluster.mounting("cache_size=0") as mount:
            assert contents(mount / "us/az") == contents(mount / "us/gs") == files
