"""Requests that the gateway must refuse, its keys, and TLS."""

import hashlib
import http.client
import io
import json
import os
import socket
import subprocess
from urllib.parse import quote
from urllib.request import urlopen
from xml.etree import ElementTree

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from machines import (
    BINARY,
    MIB,
    PATIENCE,
    SHORT_TIMEOUT,
    Gateway,
    eventually,
    free_port,
    keys_in,
    read,
    refused,
    run,
    s3_client,
)


class Signer(SigV4Auth):
    """Signs the path and the payload's hash as they are given."""

    def _normalize_url_path(self, path):
        return path


def send(gateway, method, target, body=b"", headers=None, key=None):
    """Sends what no SDK would. An empty key leaves the request unsigned."""
    key = gateway.key if key is None else key
    headers = {"x-amz-content-sha256": "UNSIGNED-PAYLOAD", **(headers or {})}
    request = AWSRequest(method, gateway.endpoint + target, headers)
    if key:
        Signer(Credentials(key["access_key"], key["secret_key"]), "s3", "us-east-1").add_auth(request)
    connection = http.client.HTTPConnection("127.0.0.1", gateway.port)
    connection.request(method, target, body, dict(request.headers))
    return connection


def outcome(connection):
    response = connection.getresponse()
    text = response.read()
    connection.close()
    return response.status, ElementTree.fromstring(text).findtext("Code") if response.status >= 400 else text


def metrics(gateway):
    lines = urlopen(f"http://{gateway.metrics}/metrics").read().decode().splitlines()
    return dict(line.removeprefix("globalfs_gateway_").rsplit(" ", 1) for line in lines if line[0] != "#")


def test_no_key_leaves_its_bucket(gateway, s3, bucket, files):
    (outside := files().with_name(f"{bucket}-outside")).mkdir()
    (outside / "secret").write_text("secret")
    (files() / "dir").symlink_to(f"../{outside.name}")
    (files() / "file").symlink_to(f"../{outside.name}/secret")
    os.mkfifo(files() / "pipe")
    (files() / os.fsdecode(b"\xff")).touch()
    for key in (
        f"../{outside.name}/secret",
        "a//b",
        "/a",
        "a/./b",
        "a\0",
        ".snapshots/x",
        ".globalfs-uploads/x",
        "x" * 256,
    ):
        for method in "PUT", "GET", "DELETE":
            assert outcome(send(gateway, method, f"/{bucket}/{quote(key)}")) == (400, "InvalidArgument"), key
        with refused(400, "InvalidArgument"):
            s3.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": key})
        assert keys_in(s3, bucket, Prefix=key) == []
    for target in f"/{bucket}/%FF", f"/../s3/{outside.name}/secret", f"/{bucket}/{'x/' * 600}y":
        assert outcome(send(gateway, "GET", target))[0] == 400
    for key in "dir/secret", "file", "pipe":
        with refused(404, "NoSuchKey"):
            read(s3, bucket, key)
        s3.delete_object(Bucket=bucket, Key=key)
    with refused(404, "NoSuchUpload"):
        s3.abort_multipart_upload(Bucket=bucket, Key="f", UploadId=f"../../{outside.name}")
    with refused(409, "PathConflict"):
        s3.put_object(Bucket=bucket, Key="dir/secret", Body=b"changed")
    assert keys_in(s3, bucket) == keys_in(s3, bucket, Prefix="dir/") == []
    s3.put_object(Bucket=bucket, Key="file", Body=b"changed")
    assert len(os.listdir(files())) == 4 and (outside / "secret").read_text() == "secret"


def test_names_stay_text_in_xml_and_logs(cluster, bucket, monkeypatch):
    key = "<Key>&amp;\"'\r\nforged line"
    monkeypatch.setenv("RUST_LOG", "debug")
    with Gateway(cluster, "eu", "--buckets-in", "/eu/s3") as gateway:
        gateway.s3.put_object(Bucket=bucket, Key=key)
        listing = ElementTree.fromstring(outcome(send(gateway, "GET", f"/{bucket}"))[1])
        assert [found.text for found in listing.findall(".//{*}Key")] == keys_in(gateway.s3, bucket) == [key]
    log = (gateway.machine / "log").read_text()
    assert "forged" in log and "\nforged" not in log and "Signature" not in log


@pytest.mark.parametrize("size", [10, 2 * MIB])
def test_wrong_signature_checksum_or_length_stores_nothing(gateway, bucket, files, size):
    body, target = bytes(size), f"/{bucket}/d/f"
    wrong = {
        "Content-MD5": ("A" * 22 + "==", "BadDigest"),
        "x-amz-checksum-crc32c": ("AAAAAA==", "BadDigest"),
        "x-amz-content-sha256": (hashlib.sha256(b"other").hexdigest(), "XAmzContentSHA256Mismatch"),
    }
    for header, (value, code) in wrong.items():
        assert outcome(send(gateway, "PUT", target, body, {header: value})) == (400, code)
    for change, code in ({"secret_key": "x"}, "SignatureDoesNotMatch"), ({"access_key": "x"}, "InvalidAccessKeyId"):
        assert outcome(send(gateway, "PUT", target, body, key=gateway.key | change)) == (403, code)
    assert outcome(send(gateway, "PUT", target, body, key={})) == (403, "AccessDenied")
    chunk, trailer = b"%x\r\n%b\r\n" % (size, body), b"0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n"
    chunked = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-trailer": "x-amz-checksum-crc32"}
    for end, length, code in (
        (trailer, size, "BadDigest"),
        (b"", size, "IncompleteBody"),
        (trailer, 1, "IncompleteBody"),
    ):
        headers = chunked | {"x-amz-decoded-content-length": str(length)}
        assert outcome(send(gateway, "PUT", target, chunk + end, headers)) == (400, code)
    assert os.listdir(files()) == []


def test_missing_features_get_501_and_change_nothing(gateway, s3, bucket):
    s3.put_object(Bucket=bucket, Key="f", Body=b"old")
    headers = {
        "x-amz-acl": "public-read",
        "x-amz-server-side-encryption": "AES256",
        "x-amz-object-lock-mode": "COMPLIANCE",
        "x-amz-storage-class": "GLACIER",
        "x-amz-write-offset-bytes": "3",
        "x-amz-checksum-xxhash3": "AAAAAAAAAAA=",
    }
    requests = [("PUT", "/f", {name: value}) for name, value in headers.items()]
    requests += [("PUT", "/f?renameObject", {}), ("DELETE", "/f?acl", {}), ("DELETE", "/f?versionId=1", {})]
    requests += [
        ("DELETE", "?abac", {}),
        ("GET", "?policy", {}),
        ("GET", "?lifecycle", {}),
        ("GET", "/f?Signature=x", {}),
    ]
    requests += [("POST", "", {"Content-Type": "multipart/form-data; boundary=x"})]
    for method, rest, sent in requests:
        assert outcome(send(gateway, method, f"/{bucket}{rest}", b"", sent)) == (501, "NotImplemented"), (rest, sent)
    with refused(501, "NotImplemented"):
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert read(s3, bucket, "f") == b"old"


def test_limits_are_enforced_without_waiting_for_the_body(gateway, s3, bucket):
    s3.put_object(Bucket=bucket, Key="f")
    one, huge = b"<Object><Key>f</Key></Object>", {"Content-Length": str(6 << 30)}
    for method, rest, body, headers, code in [
        ("PUT", "/g", b"", huge, "EntityTooLarge"),
        ("PUT", "/g", b"", {"x-amz-meta-a": "x" * 9000}, "MetadataTooLarge"),
        ("POST", "?delete", b"", huge, "MaxMessageLengthExceeded"),
        ("POST", "?delete", b"<a>" * 17, {"Content-Length": "1000"}, "MalformedXML"),
        ("POST", "?delete", b"<Delete>%b</Delete>" % (one * 1001), {}, "MalformedXML"),
        ("POST", "?delete", b"<Delete>%b</Delete>" % one, {"Content-MD5": "A" * 22 + "=="}, "BadDigest"),
    ]:
        assert outcome(send(gateway, method, f"/{bucket}{rest}", body, headers)) == (400, code)
    assert keys_in(s3, bucket) == ["f"]


def test_clients_that_stall_or_vanish_leave_nothing_and_hold_up_nobody(cluster):
    cluster.command("subvolume", "create", "/eu/stalls", "--inodes", "1000")
    root = cluster.mounted("/eu/stalls")
    limits = ["--idle-seconds", SHORT_TIMEOUT, "--memory", "64MiB"]
    with Gateway(cluster, "eu", "--bucket", "stalls=/eu/stalls", *limits) as gateway:
        gateway.s3.put_object(Bucket="stalls", Key="large", Body=bytes(30 * MIB))
        deaf, silent = send(gateway, "GET", "/stalls/large"), socket.create_connection(("127.0.0.1", gateway.port))
        length = {"Content-Length": str(9 * MIB)}
        uploads = [send(gateway, "PUT", f"/stalls/d/{number}", bytes(3 * MIB), length) for number in range(12)]
        s3_client(gateway.endpoint, gateway.key).put_object(Bucket="stalls", Key="other", Body=bytes(5 * MIB))
        for vanishing in uploads[:6]:
            vanishing.close()
        assert {outcome(stalled) for stalled in uploads[6:]} == {(400, "RequestTimeout")}
        eventually("all connections to end", lambda: metrics(gateway)["connections{}"] == "0")
        eventually("the drafts to go", lambda: os.statvfs(root).f_ffree == 1000 - 3)
        assert metrics(gateway)['responses_total{op="PutObject",status="200"}'] == "2"
        deaf.close()
        silent.close()
    assert sorted(os.listdir(root)) == ["large", "other"]


def test_connection_beyond_the_limit_gets_a_503(cluster):
    with Gateway(cluster, "eu", "--buckets-in", "/eu/s3", "--connections", 1) as gateway:
        with socket.create_connection(("127.0.0.1", gateway.port)):
            assert outcome(send(gateway, "GET", "/")) == (503, "SlowDown")
        eventually("room", lambda: outcome(send(gateway, "GET", "/"))[0] == 200)


def test_presigned_url_allows_only_what_was_signed(gateway, s3, bucket):
    def url(operation, seconds=PATIENCE):
        return s3.generate_presigned_url(operation, {"Bucket": bucket, "Key": "f"}, seconds).removeprefix(
            gateway.endpoint
        )

    s3.put_object(Bucket=bucket, Key="secret", Body=b"secret")
    assert outcome(send(gateway, "PUT", url("put_object"), b"content", key={}))[0] == 200
    copy = {"x-amz-copy-source": f"{bucket}/secret"}
    assert outcome(send(gateway, "PUT", url("put_object"), b"", copy, key={})) == (403, "AccessDenied")
    assert outcome(send(gateway, "GET", url("get_object"), key={})) == (200, b"content")
    for target in url("get_object").replace("/f?", "/secret?"), url("get_object", 8 * 86400):
        assert outcome(send(gateway, "GET", target, key={}))[0] == 403
    short = url("get_object", 1)
    eventually("the URL to expire", lambda: outcome(send(gateway, "GET", short, key={})) == (403, "AccessDenied"))


def test_keys_have_their_rights_and_are_reloaded(cluster, gateway, s3, bucket):
    def add(name, *options):
        key = cluster.json("gateway", "key", "add", name, "--keys", gateway.keys, *options)
        eventually("the new key", lambda: outcome(send(gateway, "GET", "/", key=key))[0] == 200)
        return key, s3_client(gateway.endpoint, key)

    s3.put_object(Bucket=bucket, Key="f", Body=b"secret")
    (key, reader), (_, limited) = add("reader", "--read-only"), add("limited", "--buckets", "own")
    assert read(reader, bucket, "f") == b"secret"
    limited.create_bucket(Bucket="own")
    assert [one["Name"] for one in limited.list_buckets()["Buckets"]] == ["own"]
    for call in reader.put_object, reader.delete_object, reader.create_multipart_upload, limited.get_object:
        with refused(403, "AccessDenied"):
            call(Bucket=bucket, Key="f")
    with refused(403, "AccessDenied"):
        limited.copy_object(Bucket="own", Key="f", CopySource=f"{bucket}/f")
    cluster.command("gateway", "key", "add", "reader", "--keys", gateway.keys, code=9)
    assert key["secret_key"] not in cluster.command("gateway", "key", "list", "--keys", gateway.keys, "--json").stdout
    text, log = gateway.keys.read_text(), gateway.machine / "log"
    gateway.keys.write_text(text.replace(key["secret_key"] + '"', key["secret_key"]))
    eventually("a warning", lambda: "cannot reload" in log.read_text())
    assert read(reader, bucket, "f") and key["secret_key"] not in log.read_text()
    gateway.keys.write_text(text, encoding="utf-8-sig", newline="\r\n")
    cluster.command("gateway", "key", "remove", "reader", "--keys", gateway.keys)
    eventually("the key to go", lambda: outcome(send(gateway, "GET", "/", key=key)) == (403, "InvalidAccessKeyId"))
    assert gateway.keys.stat().st_mode == 0o100600


def test_tls_with_trailing_checksums_and_a_renewed_certificate(cluster, bucket, files, tmp_path):
    cert, key, content = tmp_path / "s3.crt", tmp_path / "s3.key", os.urandom(9 * MIB)
    issue = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=s3",
        "-out",
        cert,
        "-keyout",
        key,
    ]
    issue += ["-addext", "subjectAltName=IP:127.0.0.1"]
    run(*issue)
    with Gateway(cluster, "eu", "--buckets-in", "/eu/s3", "--cert", cert, "--key", key) as gateway:
        s3_client(gateway.endpoint, gateway.key, str(cert)).upload_fileobj(io.BytesIO(content), bucket, "f")
        run(*issue)
        ask = ["curl", "--silent", "--output", os.devnull, "--cacert", cert, gateway.endpoint]
        eventually("the new certificate", lambda: subprocess.call(ask) == 0)
    assert (files() / "f").read_bytes() == content


def test_bad_options_get_a_message(cluster):
    start = ["gateway", "--region", "eu", "--keys", cluster.operator / "gateway.keys"]
    for options, code, text in [
        (["--buckets-in", "/eu", "--listen", "0.0.0.0:0"], 2, "--allow-http"),
        (["--bucket", "No=/eu"], 2, "lower-case"),
        (["--bucket", "gone=/eu/nowhere", "--listen", "0"], 3, "is no directory in the volume"),
        (["--buckets-in", "/eu", "--cert", os.devnull, "--key", os.devnull], 3, "PEM"),
    ]:
        assert text in cluster.command(*start, *options, code=code).stderr


def test_up_starts_a_gateway_and_prints_its_keys(tmp_path):
    command = [BINARY, "up", "--data", tmp_path / "data", "--regions", "one", "--gateway", str(free_port()), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as up:
        try:
            gateway = json.loads(up.stdout.readline())["gateway"]
            (tmp_path / "data/mnt/one/one/photos").mkdir()
            (tmp_path / "data/mnt/one/one/photos/cat").write_text("meow")
            assert read(s3_client(gateway["endpoint"], gateway), "photos", "cat") == b"meow"
        finally:
            up.terminate()
    assert up.returncode == 0
