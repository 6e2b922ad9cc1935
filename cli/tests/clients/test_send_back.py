"""`globalfs copy` into an imported folder. The store checks conditions, and lets only the user's keys write."""

import json
import os
import shutil
import threading
import time

import pytest
import test_import
from clouds import BUCKET, SECRET, Front, Google, error, three_clouds
from machines import BINARY, MIB, eventually, run, running
from test_import import Lake, contents, counts

cluster, servers = test_import.cluster, test_import.servers
WRITER = "writer"


class Strict(Google):
    """The mock with S3's conditions and metadata."""

    def __call__(self, request):
        if request.method not in ("GET", "HEAD"):
            if f"Credential={WRITER}/" not in request.headers["authorization"]:
                return error(403, "AccessDenied")
            _, headers, _ = self.objects.get(request.key, (None, {}, None))
            if "if-none-match" in request.headers and headers:
                return error(412, "PreconditionFailed")
            if request.headers.get("if-match", headers.get("etag")) != headers.get("etag"):
                return error(412, "PreconditionFailed")
        if request.method == "DELETE" and "uploadId" in request.query:
            del self.uploads[request.key]
            return 204, {}, b""
        # The mock keeps only Google's metadata.
        renamed = {name.replace("x-amz-meta", "x-goog-meta"): value for name, value in request.headers.items()}
        status, headers, body = super().__call__(request._replace(headers=renamed))
        if request.method == "POST" and "uploadId" in request.query:
            body = f"<Result><ETag>{self.objects[request.key][1]['etag']}</ETag></Result>".encode()
        return status, headers, body

    def put(self, key, body, headers=None):
        renamed = {name.replace("x-goog-meta", "x-amz-meta"): value for name, value in (headers or {}).items()}
        return super().put(key, body, renamed)


class WritableLake(Lake):
    def __init__(self, cluster, front):
        super().__init__(cluster, front)
        self.machine = cluster.machine("client.eu")
        self.writer = self.machine / "writer.keys"
        self.writer.write_text(f"aws_access_key_id = {WRITER}\naws_secret_access_key = {SECRET}\n")

    def copy(self, source, folder, *options, code=0, endpoint=None):
        """As a user, who has no operator's certificate."""
        self.files()
        access = ["--keys", self.writer, "--endpoint", endpoint or self.front.url]
        command = [BINARY, "--config", self.machine / "cluster.toml", "copy", "--region", "eu", "--json", *access]
        self.front.requests.clear()
        return run(*command, source, f"s3://{BUCKET}/{folder}", *options, code=code)

    def send(self, *options, source=None, folder="set", **settings):
        """The counts that are not zero."""
        done = self.copy(source or f"globalfs:{self.target}", folder, *options, **settings)
        report = json.loads(done.stdout.splitlines()[-1])
        self.failures = {failure["path"]: failure["error"] for failure in report["failures"]}
        names = ["copied", "unchanged", "outdated", "conflicts", "failed"]
        return {name: report[name] for name in names if report[name]}

    def write(self, files):
        top = self.files()
        for path, content in files.items():
            (top / path).parent.mkdir(parents=True, exist_ok=True)
            (top / path).write_bytes(content)
        return files

    def stored(self):
        objects = self.objects.objects.copy()
        return {key.removeprefix("set/"): body for key, (body, _, _) in objects.items() if key.startswith("set/")}

    def writes(self):
        return [request for request in self.front.requests if request.method not in ("GET", "HEAD")]

    def begin(self, files):
        self.put(files)
        self.run_import()
        return files


@pytest.fixture
def lake(cluster, servers):
    front = servers.enter_context(Front(Strict()))
    yield WritableLake(cluster, front)
    front.fault = lambda _: None


def test_only_changes_go_back_and_nothing_is_left_to_do(lake):
    files = lake.begin({"same": b"same", "empty": b"", "d/edited": b"old", "large": os.urandom(9 * MIB), "gone": b"1"})
    files |= lake.write({"d/edited": b"new", "d/added": b"added", "out/empty": b"", "out/large": os.urandom(9 * MIB)})
    with lake.files("large").open("ab") as large:
        large.write(b"more")
    files["large"] += b"more"
    lake.files("gone").unlink()

    assert lake.send("--dry-run") == {"copied": 5, "unchanged": 2}
    assert lake.writes() == []
    assert lake.send() == {"copied": 5, "unchanged": 2}
    assert lake.stored() == files
    assert not {"set/same", "set/empty"} & {request.key for request in lake.front.requests}
    final = [request for request in lake.writes() if not {"uploads", "partNumber"} & request.query.keys()]
    assert {request.key for request in final if "if-match" in request.headers} == {"set/d/edited", "set/large"}
    assert len([request for request in final if request.headers.get("if-none-match") == "*"]) == 3

    assert counts(lake.run_import("--delete")) == {}
    assert lake.send() == {"unchanged": 7}
    assert [request for request in lake.front.requests if request.key] == []

    # What was sent back follows the bucket again.
    lake.put({"d/added": b"theirs"})
    assert counts(lake.run_import()) == {"replaced": 1}
    lake.write({"d/edited": b"newer"})
    assert lake.send() == {"copied": 1, "unchanged": 6}


def test_object_that_has_changed_there_is_never_overwritten(lake):
    lake.begin({"both": b"old", "theirs": b"old", "deleted": b"old", "mine": b"old"})
    lake.write({"both": b"here", "new": b"here", "twin": b"equal", "mine": b"here"})
    theirs = lake.put({"both": b"they", "new": b"they", "twin": b"equal", "theirs": b"they"})
    lake.delete("deleted")

    assert lake.send(code=6) == {"copied": 1, "unchanged": 1, "outdated": 2, "conflicts": 2, "failed": 2}
    assert lake.failures.keys() == {"both", "new"} and "changed both here and" in lake.failures["both"]
    assert lake.stored() == theirs | {"mine": b"here"}

    # The two ways out that the message names.
    lake.files("both").rename(lake.files("both.mine"))
    lake.delete("new")
    assert lake.send() == {"copied": 2, "unchanged": 2, "outdated": 2}
    assert lake.stored() == theirs | {"mine": b"here", "both.mine": b"here", "new": b"here"}


@pytest.mark.parametrize("size", [4, 9 * MIB])
def test_writer_that_comes_just_before_the_put_wins(lake, size):
    def interfere(request):
        if request.method in ("PUT", "POST") and not {"uploads", "partNumber"} & request.query.keys():
            lake.objects.put(request.key, b"theirs")

    lake.begin({"old": b"old"})
    lake.write({"old": bytes(size), "new": bytes(size)})
    lake.front.fault = interfere
    assert lake.send(code=6) == {"conflicts": 2, "failed": 2}
    assert lake.stored() == {"old": b"theirs", "new": b"theirs"} and not lake.objects.uploads


def test_snapshots_clones_and_other_imports_outlive_an_overwrite(cluster, lake):
    files = lake.begin({"log": os.urandom(5 * MIB), "table": os.urandom(MIB), "same": b"same"})
    second = [f"s3://{BUCKET}/set", f"/us/{lake.name}", "--name", f"{lake.name}-b", "--endpoint", lake.front.url]
    cluster.command("import", *second, "--keys", lake.keys)
    cluster.command("clone", lake.target, f"{lake.target}-clone")
    lake.begin({"only past": b"only in a snapshot"})
    cluster.command("snapshot", "create", lake.target, lake.name)

    lake.files("log").rename(lake.files("log.1"))
    lake.files("only past").unlink()
    new = lake.write({"log": b"new", "table": b"new", "only past": b"new"})
    assert lake.send() == {"copied": 4, "unchanged": 1}
    assert lake.stored() == files | new | {"log.1": files["log"]}

    with cluster.mounting("cache_size=0") as mount:
        top = mount / lake.target[1:]
        assert contents(top) == lake.stored()
        assert contents(top / ".snapshots" / lake.name) == files | {"only past": b"only in a snapshot"}
        assert contents(mount / "us" / lake.name) == contents(mount / f"{lake.target[1:]}-clone") == files


def test_records_get_the_name_under_which_their_directory_is_imported(cluster, lake):
    lake.begin({"d/file": b"old"})
    lake.name, lake.target = f"{lake.name}-b", f"{lake.target}-b"
    lake.run_import()
    lake.write({"d/added": b"new", "out/placed/added": b"new"})
    cluster.command("place", "set", f"{lake.target}/out/placed", "--group", "us")
    assert lake.send() == {"copied": 2, "unchanged": 1}
    assert counts(lake.run_import()) == {}


def test_object_whose_old_bytes_cannot_be_saved_stays(cluster, lake):
    def deny(request):
        return error(403, "AccessDenied") if request.method == "GET" and request.key == "set/denied" else None

    lake.begin({"denied": b"old", "free": b"old"})
    cluster.command("snapshot", "create", lake.target, lake.name)
    for name in ["denied", "free"]:
        lake.files(name).unlink()
    lake.write({"denied": b"newer", "free": b"newer"})
    lake.front.fault = deny
    assert lake.send(code=6) == {"copied": 1, "failed": 1}
    assert "old bytes" in lake.failures["denied"] and lake.stored() == {"denied": b"old", "free": b"newer"}

    lake.front.fault = lambda _: None
    assert lake.send() == {"copied": 1, "unchanged": 1}


def test_file_of_a_moved_directory_outlives_its_former_object(cluster, lake):
    content = lake.begin({"d/x": os.urandom(MIB)})["d/x"]
    lake.files("d").rename(lake.files("e"))
    assert lake.send() == {"copied": 1}
    lake.delete("d/x")
    with cluster.mounting("cache_size=0") as mount:
        assert contents(mount / lake.target[1:]) == {"e/x": content}


def test_copy_from_a_mount_finds_its_cluster_and_only_creates(lake, tmp_path):
    lake.begin({"both": b"old"})
    lake.write({"both": b"mine", "added": b"added"})
    lake.put({"both": b"theirs"})
    copy = ["copy", lake.files(), f"s3://{BUCKET}/set", "--keys", lake.writer, "--endpoint", lake.front.url]
    assert "missing.toml" in run(BINARY, "--config", tmp_path / "missing.toml", *copy, code=3).stderr
    assert "conflict" in run(BINARY, *copy, cwd=tmp_path, code=6).stderr
    assert lake.stored() == {"both": b"theirs", "added": b"added"}


@pytest.mark.parametrize("is_missing", [True, False])
def test_bad_copy_is_made_again_before_an_overwrite(cluster, lake, is_missing):
    content = lake.begin({"log": os.urandom(MIB)})["log"]
    lake.files("log").rename(lake.files("log.1"))
    lake.await_copy("log.1", "eu")
    copy = cluster.root / "buckets" / "eu" / cluster.json("info", f"{lake.target}/log.1")["pieces"][0]["object"]
    if is_missing:
        copy.unlink()
    else:
        copy.write_bytes(bytes(100) + copy.read_bytes()[100:])

    lake.write({"log": b"new"})
    assert lake.send("--exclude", "log.1") == {"copied": 1}
    with cluster.mounting("cache_size=0") as mount:
        assert contents(mount / lake.target[1:]) == {"log": b"new", "log.1": content}


def test_restored_import_does_not_roll_its_object_back(cluster, lake):
    cluster.command("subvolume", "create", lake.target)
    lake.begin({"file": os.urandom(5000)})
    cluster.command("snapshot", "create", lake.target, lake.name)
    cluster.command("source", "adopt", lake.name)
    newer = lake.begin({"file": os.urandom(5000)})
    cluster.command("restore", lake.target, "--from", lake.name, "--replace")

    assert lake.send(code=6) == {"conflicts": 1, "failed": 1}
    assert "earlier version" in lake.failures["file"] and lake.stored() == newer


def test_clone_does_not_bring_a_deleted_object_back(cluster, lake):
    lake.begin({"deleted": os.urandom(5000), "kept": b"kept"})
    cluster.command("clone", lake.target, f"{lake.target}-clone")
    cluster.command("clone", f"{lake.target}/deleted", f"{lake.target}-file")
    eventually("the copy", lambda: cluster.json("info", f"{lake.target}-file")["pieces"][0]["stored_in"])
    lake.delete("deleted")
    assert lake.send(source=f"globalfs:{lake.target}-clone") == {"unchanged": 1, "outdated": 1}
    assert lake.stored() == {"kept": b"kept"}


def test_upload_without_its_record_is_recognized(lake):
    def lose_answer(request):
        if request.method == "PUT":
            lake.front.behind(request)
            return error(400, "Lost")
        return None

    lake.begin({"edited": b"old"})
    lake.write({"edited": b"new", "added": b"new"})
    lake.front.fault = lose_answer
    assert lake.send(code=6) == {"failed": 2}
    lake.front.fault = lambda _: None
    assert lake.send() == {"unchanged": 2}
    assert lake.writes() == lake.gets() == []
    assert counts(lake.run_import()) == {}


def test_other_origins_only_create(cluster, lake, tmp_path):
    files = lake.begin({"taken": b"old", "equal": b"equal", ".globalfs-copy-1": b"no leftover"})
    (tmp_path / "set").mkdir()
    for name, content in {"set/taken": b"new", "set/equal": b"equal", "set/added": b"added", "beside": b"1"}.items():
        (tmp_path / name).write_bytes(content)
    lake.objects.put("beside", b"overwritten")

    assert lake.send(source=tmp_path, folder="", code=6) == {"copied": 2, "unchanged": 1, "conflicts": 1, "failed": 1}
    assert lake.stored() == files | {"added": b"added"} and lake.objects.objects["beside"][0] == b"1"
    assert lake.send(source=tmp_path / "beside", folder="set/taken", code=6) == {"conflicts": 1, "failed": 1}
    lake.objects.put("other/taken", b"new")
    assert lake.send(source=f"s3://{BUCKET}/other", code=6) == {"conflicts": 1, "failed": 1}

    lake.write({"taken": b"new"})
    cluster.command("snapshot", "create", lake.target, "edited")
    snapshot = f"globalfs:{lake.target}/.snapshots/edited"
    assert lake.send(source=snapshot, code=6) == {"unchanged": 1, "conflicts": 1, "failed": 1}
    alias = lake.front.url.replace("127.0.0.1", "localhost")
    assert lake.send(endpoint=alias, code=6) == {"unchanged": 1, "conflicts": 1, "failed": 1}
    assert "source's server" in lake.failures["taken"] and lake.stored()["taken"] == b"old"

    assert lake.send(source=f"globalfs:{lake.target}/taken", folder="set/taken") == {"copied": 1}
    assert lake.send() == {"unchanged": 2}


def test_bucket_of_the_same_name_at_another_server_is_an_ordinary_target(lake):
    files = lake.begin({"file": b"old"})
    lake.write({"file": b"new", "added": b"added"})
    with Front(Google()) as other:
        other.behind.put("set/file", b"overwritten")
        assert lake.send("--delete", endpoint=other.url) == {"copied": 2}
    assert lake.stored() == files
    assert lake.send() == {"copied": 2}


def test_deletion_and_a_region_in_an_imported_folder_are_refused(cluster, lake, tmp_path):
    lake.begin({"d/file": b"file"})
    for folder in ["", "set", "set/d"]:
        for source in [tmp_path, f"globalfs:{lake.target}"]:
            assert "leave out --delete" in lake.copy(source, folder, "--delete", "--yes", code=2).stderr
        access = f'endpoint = "{lake.front.url}", allow_http = true, credentials_file = "{lake.writer}"'
        bucket = f'{{ url = "s3://{BUCKET}/{folder}", {access}, create = true }}'
        for command in [["add", "new"], ["set", "ap"]]:
            assert f"source {lake.name}" in cluster.command("region", *command, "--bucket", bucket, code=2).stderr
        assert lake.writes() == []
    assert lake.send("--delete", folder="settings") == {"copied": 1}


def test_missing_objects_of_an_adopted_source_are_written_again(cluster, lake):
    files = lake.begin({"file": b"file"})
    cluster.command("source", "adopt", lake.name)
    lake.vanish()
    assert lake.send() == {"copied": 1}
    assert lake.stored() == files


def test_mode_owner_and_time_return_with_an_import(lake, tmp_path):
    file = tmp_path / "private"
    file.write_bytes(b"private")
    os.chown(file, 7, 8)
    file.chmod(0o640)
    os.utime(file, ns=(0, 1_400_000_000_500_000_000))
    lake.send(source=tmp_path)
    headers = lake.objects.objects["set/private"][1]
    stored = [headers[f"x-amz-meta-{name}"] for name in ["mode", "uid", "gid", "mtime"]]
    assert stored == ["0100640", "7", "8", "1400000000.500000000"]

    lake.run_import()
    imported = lake.files("private").stat()
    assert (imported.st_mode, imported.st_mtime_ns) == (0o100640, 1_400_000_000_500_000_000)


def test_throttling_only_slows_a_copy_down(lake):
    slots = threading.Semaphore(2)

    def throttle(_):
        if not slots.acquire(blocking=False):
            return error(503, "SlowDown")
        time.sleep(0.01)
        slots.release()
        return None

    lake.begin({f"old/{number}": b"old" for number in range(30)})
    files = lake.write({f"{age}/{number}": b"newer" for age in ["old", "new"] for number in range(30)})
    lake.front.fault = throttle
    assert lake.send() == {"copied": 60}
    assert lake.stored() == files


@pytest.mark.long
def test_azure_and_google_take_results_back_under_conditions(tmp_path):
    def send(*options, code=0):
        cluster.mounted("/")
        ends = [f"globalfs:/us/{scheme}", f"{scheme}://{BUCKET}/set"]
        done = cluster.command("copy", "--region", "us", *ends, *access, "--json", *options, code=code)
        return json.loads(done.stdout)

    (tmp_path / "cluster").mkdir()
    with three_clouds(tmp_path) as clouds, running(tmp_path / "cluster") as cluster:
        for scheme in ["az", "gs"]:
            for name in ["same", "small", "large"]:
                clouds.put(scheme, f"set/{name}", b"old")
            access = ["--keys", clouds.credentials[scheme], "--endpoint", clouds.endpoint(scheme)]
            importing = ["import", f"{scheme}://{BUCKET}/set", f"/us/{scheme}", "--name", scheme, *access]
            cluster.command(*importing)
            top = cluster.mounted(f"/us/{scheme}")
            (top / "small").write_bytes(b"new")
            (top / "large").write_bytes(os.urandom(9 * MIB))
            shutil.copy(top / "large", top / "added")
            assert send()["copied"] == 3
            assert counts(cluster.json(*importing)) == {}
            assert send()["unchanged"] == 4

        writes = [request for request in clouds.fronts["gs"].requests if request.method in ("PUT", "POST")]
        assert len(writes) == 3 and all("x-goog-if-generation-match" in request.headers for request in writes)
        (top / "huge").write_bytes(bytes(33 * MIB))
        assert "--memory" in send("--memory", "64MiB", code=6)["failures"][0]["error"]
        assert "set/huge" not in clouds.keys("gs", "set/")
