"""`globalfs copy` between local trees, a foreign bucket and the volume."""

import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest
from machines import BINARY, MIB, eventually, free_port, keys_in, read, run, s3_client


@pytest.fixture(scope="module")
def command(cluster):
    return [BINARY, "--config", cluster.machine("client.eu") / "cluster.toml", "copy", "--region", "eu", "--json"]


@pytest.fixture
def copy(command):
    return lambda *arguments, **options: json.loads(run(*command, *arguments, **options).stdout.splitlines()[-1])


@pytest.fixture
def target(cluster):
    return f"/eu/copy-{next(cluster.numbers)}"


@pytest.fixture
def foreign(tmp_path, monkeypatch):
    """An S3 server with a cloud's delays, and the bucket `foreign`."""
    port, key = free_port(), {"access_key": "foreign", "secret_key": "foreign-secret"}
    (tmp_path / "s3/foreign").mkdir(parents=True)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key["access_key"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key["secret_key"])
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
    with subprocess.Popen([os.environ["GLOBALFS_DELAYED_S3"], tmp_path / "s3", f"127.0.0.1:{port}"]) as server:
        eventually("the S3 server", lambda: socket.socket().connect_ex(("127.0.0.1", port)) == 0)
        yield s3_client(f"http://127.0.0.1:{port}", key)
        server.kill()


class Google(BaseHTTPRequestHandler):
    """Lists, stores and deletes. Like Azure, it turns a backslash into a slash."""

    def answer(self, body=""):
        self.send_response(200)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body.encode())

    def key(self):
        return unquote(self.path).split("/", 2)[2].replace("\\", "/")

    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.keys.add(self.key())
        self.answer()

    def do_DELETE(self):
        self.server.keys.remove(self.key())
        self.answer()

    def do_GET(self):
        query = dict(parse_qsl(urlsplit(self.path).query))
        prefix, rows = query.get("prefix", ""), set()
        for key in [key for key in self.server.keys if key.startswith(prefix)]:
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                rows.add(f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
            else:
                time = "<LastModified>2020-01-01T00:00:00Z</LastModified>"
                rows.add(f"<Contents><Key>{key}</Key><Size>1</Size>{time}</Contents>")
        self.answer(f"<ListBucketResult>{''.join(sorted(rows))}</ListBucketResult>")


@pytest.fixture
def google(tmp_path):
    """The keys of its one bucket, and the options that lead there."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Google) as server:
        server.keys = set()
        key = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
        (tmp_path / "key").write_text(json.dumps(key | {"gcs_base_url": f"http://127.0.0.1:{server.server_port}"}))
        threading.Thread(target=server.serve_forever).start()
        yield server.keys, ["--credentials-file", tmp_path / "key"]
        server.shutdown()


def plant(root, *paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(os.fsencode(path))
    return root


def paths_in(root):
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if not path.is_dir())


def describe(root, times=("st_mtime_ns",)):
    def one(path):
        stat = path.lstat()
        content = path.readlink() if path.is_symlink() else path.is_file() and (hash(path.read_bytes()), stat.st_nlink)
        xattrs = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)}
        return stat.st_mode, stat.st_uid, stat.st_gid, [getattr(stat, name) for name in times], content, xattrs

    return {path.relative_to(root): one(path) for path in [root, *root.rglob("*")]}


@pytest.fixture
def tree(tmp_path):
    tree = shutil.copytree(Path(__file__).parents[3] / "docs", tmp_path / "tree")
    plant(tree, "a/b/c/deep", os.fsdecode(b"odd \xff\n"), "n" * 255, "owned")
    (tree / "empty").mkdir(0o500)
    (tree / "nothing").touch()
    (tree / "large").write_bytes(os.urandom(9 * MIB + 1))
    (tree / "a/hard").hardlink_to(tree / "large")
    (tree / "a/link").symlink_to("/nowhere")
    with (tree / "sparse").open("wb") as file:
        os.pwrite(file.fileno(), b"middle", 10 * MIB)
        file.truncate(20 * MIB)
    os.chown(tree / "owned", 12, 34)
    os.chmod(tree / "owned", 0o4750)
    os.utime(tree / "owned", ns=(0, -1_500_000_001))
    for path in "owned", "large", "a":
        os.setxattr(tree / path, "user.note", b"\0value" * 20 * len(path))
    run("setfacl", "-m", "u:5:r", tree / "nothing")
    run("setfacl", "-d", "-m", "u:5:r", tree / "a")
    return tree


def test_tree_goes_in_across_and_out_with_all_it_has(cluster, copy, tree, target, tmp_path):
    first = copy(tree, f"globalfs:{target}/in")
    assert first["copied"] == len(paths_in(tree))
    blobs = cluster.blobs()
    copy(f"globalfs:{target}/in", f"globalfs:{target}/shared")
    assert len(cluster.blobs() - blobs) == 0
    copy(f"globalfs:{target}/shared", f"globalfs:/us{target}")
    copy(f"globalfs:/us{target}", tmp_path / "out")
    for result in cluster.mounted(f"{target}/in"), tmp_path / "out":
        assert describe(result) == describe(tree)
        assert (result / "sparse").stat().st_blocks * 512 < MIB
    before = describe(cluster.mounted(f"{target}/in"), ["st_ctime_ns"])
    assert copy(tree, f"globalfs:{target}/in", "--delete")["unchanged"] == first["copied"]
    assert describe(cluster.mounted(f"{target}/in"), ["st_ctime_ns"]) == before
    (tree / "owned").chmod(0o600)
    (tree / "large").write_text("changed under both names")
    (tree / "a/link").unlink()
    (tree / "a/link").symlink_to("/another")
    (tree / "a/b/c/deep").unlink()
    for ends in (tree, f"globalfs:{target}/in"), (f"globalfs:{target}/in", tmp_path / "out"):
        report = copy(*ends, "--delete")
        assert (report["copied"], report["updated"], report["deleted"]) == (3, 1, 1)
    assert describe(tmp_path / "out/a") == describe(tree / "a")


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL])
def test_stopped_copy_leaves_whole_files_and_is_resumed(cluster, command, copy, target, tmp_path, stop):
    tree = plant(tmp_path / "tree", *(f"{number % 7}/{number}" for number in range(1000)))
    ends = [tree, f"globalfs:{target}"]
    # The names fill so small a pipe, so the copy cannot end before the signal.
    pipe = {"stdout": subprocess.PIPE, "pipesize": 4096, "bufsize": 0}
    with subprocess.Popen([*command, *ends, "--verbose", "--parallel", "2"], **pipe) as running:
        for _ in range(30):
            running.stdout.readline()
        running.send_signal(stop)
        running.communicate()
    assert running.returncode == (130 if stop == signal.SIGINT else -stop)
    root = cluster.mounted(target)
    assert all((root / path).read_text() == path for path in paths_in(root))
    report = copy(*ends)
    assert report["copied"] > 0 and report["unchanged"] > 20
    assert describe(cluster.mounted(target) / "3") == describe(tree / "3")
    assert paths_in(root) == paths_in(tree)


def test_filters_delete_and_dry_run(cluster, command, copy, target, tmp_path):
    old = plant(tmp_path / "old", "gone/deep/x", "kept/y.tmp", "kept/z", "kind/file", "other", "cache/own")
    new = plant(tmp_path / "new", "a.txt", "b.tmp", "kind", "other/file", "cache/c", "d/cache/e")
    assert copy(old, f"globalfs:{target}", "--dry-run")["copied"] == 6 and not cluster.mounted(target).exists()
    copy(old, f"globalfs:{target}")
    arguments = [new, f"globalfs:{target}", "--exclude", "*.tmp", "--exclude", "/cache/"]
    planned = run(*command, *arguments, "--delete", "--dry-run").stdout.splitlines()[:-1]
    assert describe(cluster.mounted(target)) == describe(old)
    assert sorted(run(*command, *arguments, "--delete", "--verbose").stdout.splitlines()[:-1]) == sorted(planned)
    assert paths_in(cluster.mounted(target)) == ["a.txt", "cache/own", "d/cache/e", "kept/y.tmp", "kind", "other/file"]
    assert sorted(failure["path"] for failure in copy(old, f"globalfs:{target}", code=6)["failures"]) == [
        "kind",
        "other",
    ]
    copy(new, tmp_path / "some", "--include", "*.txt", "--include", "d/")
    assert paths_in(tmp_path / "some") == ["a.txt", "d/cache/e"]


def test_single_files_and_a_snapshot_as_the_source(cluster, copy, target, tmp_path):
    file = plant(tmp_path, "f") / "f"
    for end in "/renamed", "", "/new/", "/renamed":
        copy(file, f"globalfs:{target}{end}")
    cluster.command("snapshot", "create", cluster.mounted(target), "before-removal")
    shutil.rmtree(cluster.mounted(target) / "new")
    assert copy(f"globalfs:{target}/.snapshots/before-removal", f"globalfs:{target}")["copied"] == 1
    assert paths_in(cluster.mounted(target)) == ["f", "new/f", "renamed"]


def test_foreign_bucket_in_both_directions(cluster, copy, foreign, target, tmp_path):
    tree = plant(tmp_path / "tree", "a b/ü+%20#.txt", "c/d/e", "f")
    (tree / "large").write_bytes(os.urandom(17 * MIB))
    (tree / "link").symlink_to("f")
    os.mkfifo(tree / "pipe")
    foreign.put_object(Bucket="foreign", Key="in/put/surplus/x")
    foreign.put_object(Bucket="foreign", Key="in/put-beside")
    # An object from the same second as its file's last change is copied again.
    time.sleep(1)
    report = copy(tree, "s3://foreign/in/put", "--delete")
    assert (report["copied"], report["ignored"], report["deleted"]) == (4, 2, 1)
    assert copy(tree, "s3://foreign/in/put")["copied"] == 0
    assert [copy("s3://foreign/in/put", f"globalfs:{target}")["copied"] for _ in range(2)] == [4, 0]
    run("diff", "-r", "--exclude=link", "--exclude=pipe", tree, cluster.mounted(target))
    copy(f"globalfs:{target}", "s3://foreign/out")
    assert read(foreign, "foreign", "out/large") == (tree / "large").read_bytes()
    assert len(keys_in(foreign, "foreign")) == 9


def test_export_replaces_a_later_object_of_another_version(copy, foreign, tmp_path):
    for number, (name, modified) in enumerate([("monday", 1), ("tuesday", 2), ("rebuilt", 2)]):
        (plant(tmp_path / name, "f") / "f").write_text(str(number))
        os.utime(tmp_path / name / "f", (modified, modified))
        time.sleep(0.05)
    time.sleep(1)
    for name in "monday", "tuesday", "rebuilt", "monday":
        assert [copy(tmp_path / name, "s3://foreign/out")["copied"] for _ in range(2)] == [1, 0]
        assert read(foreign, "foreign", "out/f") == (tmp_path / name / "f").read_bytes()
    assert copy(tmp_path / "tuesday/f", "s3://foreign/out/f")["copied"] == 1
    # As an earlier release has left it.
    foreign.put_object(Bucket="foreign", Key="out/f", Body=b"0", Metadata={"mtime": "1.000000000"})
    assert [copy(tmp_path / name, "s3://foreign/out")["copied"] for name in ("monday", "tuesday")] == [0, 1]


def test_endpoint_of_the_environment_is_only_for_s3(copy, foreign, google, tmp_path):
    keys, options = google
    copy(plant(tmp_path / "tree", "f"), "gs://foreign", *options)
    assert keys == {"f"}


def test_name_that_a_bucket_changes_is_reported_and_not_deleted(copy, foreign, google, tmp_path):
    (keys, options), tree = google, plant(tmp_path / "tree", "d/a\\b", "e\\f/g")
    for _ in range(2):
        report = copy(tree, "gs://foreign", "--delete", *options, code=6)
        assert sorted(failure["path"] for failure in report["failures"]) == ["d/a\\b", "e\\f"]
        assert keys == {"d/a/b", "e/f/g"}
    assert copy(tree, "s3://foreign", "--delete")["copied"] == 2


@pytest.mark.parametrize("forged, wanted", [(0o755, 0o4755), (0o600, 0o644)])
def test_forged_file_gains_no_privilege_and_no_reader(cluster, copy, target, tmp_path, forged, wanted):
    for root, text, mode in ((tmp_path, "original", wanted), (cluster.mounted(target), "replaced", forged)):
        (plant(root, "f") / "f").write_text(text)
        (root / "f").chmod(mode)
        os.utime(root / "f", (1, 1))
    cluster.mounted(target)
    copy(tmp_path, f"globalfs:{target}")
    assert (cluster.mounted(target) / "f").read_text() == "original"


def test_group_gains_nothing_where_an_acl_is_lost(copy, tmp_path):
    tree, out = plant(tmp_path / "tree", "f"), tmp_path / "out"
    run("setfacl", "-m", "u:5:rw,g::r,o::-", tree / "f")
    out.mkdir()
    run("mount", "-t", "ramfs", "plain", out)
    try:
        copy(tree, out)
        assert (out / "f").stat().st_mode & 0o777 == 0o640
    finally:
        run("umount", out)


def test_end_of_encryption_is_warned_of(cluster, command, target):
    cluster.mounted(target).mkdir()
    cluster.mounted(target)
    for name in "secret", "safe":
        cluster.command("subvolume", "create", f"{target}/{name}", "--encrypt", "--key-saved")
    plant(cluster.mounted(target), "secret/d/f", "public")
    cluster.mounted(target)
    said = run(*command, f"globalfs:{target}", f"globalfs:{target}-plain", "--exclude", "safe").stderr
    assert said.count("plain text") == 1 and '"secret" is encrypted' in said
    assert "plain text" not in run(*command, f"globalfs:{target}/secret", f"globalfs:{target}/safe/new").stderr


def test_vanished_paths_do_not_prevent_deletions(command, tmp_path):
    # The names fill the pipe, so the copy cannot reach the last ones before they are removed.
    tree = plant(tmp_path / "tree", *(f"{number:0250}" for number in range(400)), "y/f", "z")
    out = plant(tmp_path / "out", "surplus")
    arguments = [*command, tree, out, "--delete", "--verbose", "--parallel", "1"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as running:
        running.stdout.readline()
        shutil.rmtree(tree / "y")
        (tree / "z").unlink()
        report = json.loads(running.stdout.readlines()[-1])
    assert (running.returncode, report["failed"], report["vanished"]) == (6, 2, 2)
    assert paths_in(out) == paths_in(tree)


def test_file_that_has_become_a_pipe_is_deleted(copy, tmp_path):
    tree, out = plant(tmp_path / "tree", "f"), plant(tmp_path / "out", "was-file")
    for path in tree / "was-file", tree / "pipe", out / "pipe":
        os.mkfifo(path)
    copy(tree, out, "--delete")
    assert paths_in(out) == ["f", "pipe"]


def test_gateway_is_a_foreign_bucket_too(copy, gateway, s3, bucket, tmp_path):
    for key in "good/f", "marker/", "bad/line\nbreak":
        s3.put_object(Bucket=bucket, Key=key)
    out = plant(tmp_path / "out", "precious")
    report = copy(f"s3://{bucket}", out, "--delete", env=os.environ | gateway.variables, code=6)
    assert [failure["path"] for failure in report["failures"]] == ["bad/line\nbreak"]
    assert paths_in(out) == ["good/f", "precious"] and (out / "marker").is_dir()


def test_links_in_a_local_target_are_not_followed(copy, tmp_path):
    outside, out = plant(tmp_path / "outside", "f"), plant(tmp_path / "out", ".globalfs-copy-leftover")
    for name, to in ("dir", outside), ("file", outside / "f"), ("surplus", outside):
        (out / name).symlink_to(to)
    before = describe(outside)
    copy(plant(tmp_path / "tree", "dir/f", "file"), out, code=6)
    copy(tmp_path / "tree", out, "--delete")
    assert describe(outside) == before and paths_in(out) == ["dir/f", "file"]


def test_failures_are_listed_and_prevent_deletions(cluster, copy, target, tmp_path):
    cluster.command("subvolume", "create", target, "--bytes", "1MiB")
    plant(cluster.mounted(target), "precious", "large")
    tree = plant(tmp_path / "tree", "small")
    (tree / "large").write_bytes(bytes(2 * MIB))
    [failure] = copy(tree, f"globalfs:{target}", "--delete", code=6)["failures"]
    assert failure["path"] == "large" and "quota" in failure["error"].lower()
    assert sorted(path.read_text() for path in cluster.mounted(target).iterdir()) == ["large", "precious", "small"]


def test_file_that_keeps_changing_is_reported(cluster, command, target, tmp_path):
    def copy_amid_changes():
        """Gives nothing if this test has stalled for so long that the file could be copied between two changes."""
        changes = [time.monotonic()]
        with subprocess.Popen([*command, tmp_path, f"globalfs:{target}"], stdout=subprocess.PIPE) as running:
            while running.poll() is None:
                os.utime(tmp_path / "busy", ns=(0, time.time_ns()))
                changes.append(time.monotonic())
                time.sleep(0.001)
            changes.append(time.monotonic())
            report = json.loads(running.stdout.readlines()[-1])
        if running.returncode == 0 and max(later - earlier for earlier, later in pairwise(changes)) > 0.05:
            (cluster.mounted(target) / "busy").unlink()
            return None
        assert running.returncode == 6, report
        return report

    (tmp_path / "busy").write_bytes(bytes(200 * MIB))
    assert "keeps changing" in eventually("a copy amid changes", copy_amid_changes)["failures"][0]["error"]
    assert os.listdir(cluster.mounted(target)) == []


def test_dangerous_plans_are_refused(cluster, command, foreign, tmp_path):
    for arguments, text in [
        (["globalfs:/eu", "globalfs:/eu/inner"], "inside"),
        ([tmp_path / "s3", tmp_path, "--delete"], "would delete the source"),
        ([tmp_path, cluster.root / "buckets/eu/x"], "keeps its blobs"),
        (["globalfs:/eu/missing", tmp_path, "--delete"], "does not exist"),
        (["s3://foreign/missing", tmp_path, "--delete"], "does not exist"),
        (["globalfs:/eu/../us", tmp_path], "without `..`"),
        (["ftp://somewhere/x", tmp_path], "s3://"),
        ([tmp_path, "globalfs:/eu/x", "--exclude", "[a"], "write a pattern"),
    ]:
        assert text in run(*command, *arguments, code=2).stderr
    assert "name it as globalfs:" in run(BINARY, "copy", "eu", "globalfs:/eu/x", cwd=cluster.mount, code=2).stderr
