"""The gateway as the web uses it: buckets in host names, presigned URLs, odd headers, types and CORS."""

import base64
import http.client
import io
import os
import socket
import zlib
from contextlib import closing
from urllib.parse import quote, urlsplit

import boto3
import pytest
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from machines import MIB, PATIENCE, Gateway, eventually, keys_in, read, refused
from test_bad_input import metrics, outcome, send

PAGE = "https://app.example"


@pytest.fixture
def named(monkeypatch):
    """Gives a client that knows a gateway by a host name. Every name resolves to loopback."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **more: resolve("127.0.0.1", *rest, **more))

    def client(gateway, host, style):
        config = Config(signature_version="s3v4", retries={"total_max_attempts": 1}, s3={"addressing_style": style})
        keys = {"aws_access_key_id": gateway.key["access_key"], "aws_secret_access_key": gateway.key["secret_key"]}
        return boto3.client("s3", "us-east-1", endpoint_url=f"http://{host}:{gateway.port}", config=config, **keys)

    return client


def fetch(method, url, body=None, headers=None):
    """Sends a URL as a browser would. Returns the status, the headers and the body."""
    parts = urlsplit(url)
    with closing(http.client.HTTPConnection("127.0.0.1", parts.port)) as connection:
        connection.request(method, f"{parts.path}?{parts.query}", body, {"Host": parts.netloc, **(headers or {})})
        response = connection.getresponse()
        return response.status, response.headers, response.read()


def presigned(gateway, method, target):
    request = AWSRequest(method, gateway.endpoint + target)
    credentials = Credentials(gateway.key["access_key"], gateway.key["secret_key"])
    S3SigV4QueryAuth(credentials, "s3", "us-east-1").add_auth(request)
    return request.url


def name_operation(request, **_):
    request.url += "?x-id=PutObject"


def test_bucket_in_the_host_is_served_or_refused_but_not_taken_for_a_path(gateway, s3, bucket, named):
    hosted, name, large = (named(gateway, "s3.localhost", "virtual"), f"{bucket}-shop", os.urandom(9 * MIB))
    s3.put_object(Bucket=bucket, Key="old", Body=b"first")
    with refused(404, "NoSuchBucket"):
        hosted.list_objects_v2(Bucket=name)
    # The JavaScript SDK names its operation, and this is no request for a new bucket.
    hosted.meta.events.register("before-sign.s3.PutObject", name_operation)
    with refused(404, "NoSuchBucket"):
        hosted.put_object(Bucket=name, Key="empty")
    hosted.meta.events.unregister("before-sign.s3.PutObject", name_operation)
    hosted.create_bucket(Bucket=name)
    hosted.put_object(Bucket=name, Key="dir/old", Body=b"second", ContentDisposition="é")
    hosted.put_object(Bucket=name, Key="empty")
    hosted.put_object(Bucket=name, Key="page", Body=b"<a>" * 99)
    hosted.upload_fileobj(io.BytesIO(large), name, "large")
    expected = ["dir/old", "empty", "large", "page"]
    assert keys_in(hosted, name) == keys_in(hosted, name, "list_objects") == keys_in(s3, name) == expected
    assert fetch("GET", hosted.generate_presigned_url("get_object", {"Bucket": name, "Key": "large"}))[2] == large
    hosted.delete_object(Bucket=name, Key="dir/old")
    unusual = named(gateway, "store.example.test", "virtual")
    assert keys_in(unusual, name) == expected[1:] and read(unusual, name, "page") == b"<a>" * 99
    with refused(400, "InvalidRequest"):
        unusual.delete_object(Bucket=name, Key=f"{bucket}/old")
    assert read(s3, bucket, "old") == b"first"


def test_paths_work_behind_host_names(gateway, s3, bucket, named):
    for number, host in enumerate(["s3.example.test", "store.eu.example.test", f"{bucket}.example.test"]):
        client, name = named(gateway, host, "path"), f"{bucket}-{number}"
        client.create_bucket(Bucket=name)
        client.put_object(Bucket=name, Key="f", Body=b"x")
        assert keys_in(client, name) == ["f"] and keys_in(client, bucket) == []
        assert name in [one["Name"] for one in client.list_buckets()["Buckets"]]


def test_request_that_fits_two_objects_changes_neither(gateway, s3, bucket, named):
    other = f"{bucket}-logs"
    s3.create_bucket(Bucket=other)
    s3.put_object(Bucket=other, Key="old")
    s3.put_object(Bucket=bucket, Key=f"{other}/old")
    client = named(gateway, f"{bucket}.s3.example.test", "path")

    with refused(400, "InvalidRequest"):
        client.delete_object(Bucket=other, Key="old")
    with refused(400, "InvalidRequest"):
        client.put_object(Bucket=bucket, Key="new")
    assert keys_in(client, other) == ["old"] and keys_in(client, bucket) == [f"{other}/old"]


def test_domain_settles_every_address_and_the_log_names_the_key(cluster, s3, bucket, named, monkeypatch):
    monkeypatch.setenv("RUST_LOG", "gateway=debug")
    with Gateway(cluster, "eu", "--buckets-in", "/eu/s3", "--domain", "Store.Example.Test") as gateway:
        hosted = named(gateway, "store.example.test", "virtual")
        request_id = hosted.put_object(Bucket=bucket, Key=f"{bucket}/f")["ResponseMetadata"]["RequestId"]
        with refused(404, "NoSuchBucket"):
            hosted.put_object(Bucket="missing", Key=f"{bucket}/g")
        _, headers, error = fetch("GET", f"{gateway.endpoint}/{bucket}")
        assert f"<RequestId>{headers['x-amz-request-id']}</RequestId></Error>" in error.decode()
        assert keys_in(named(gateway, "store.example.test", "path"), bucket) == [f"{bucket}/f"]
    log = (gateway.machine / "log").read_text()
    [line] = [line for line in log.splitlines() if request_id in line]
    assert gateway.key["access_key"] in line and gateway.key["secret_key"] not in log


def test_headers_in_a_presigned_query_count_as_headers(gateway, s3, bucket):
    query = "x-amz-meta-sender=a%20b&x-amz-acl=private&x-amz-storage-class=STANDARD&x-amz-tagging=k%3Dv"
    url = presigned(gateway, "PUT", f"/{bucket}/f?{query}")
    assert fetch("PUT", url, b"hello")[0] == 200
    for changed, headers in ((url.replace("sender", "other"), {}), (url, {"x-amz-meta-more": "x"})):
        assert fetch("PUT", changed, b"changed", headers)[0] == 403
    assert fetch("PUT", f"{gateway.endpoint}/{bucket}/f?{query}", b"changed")[0] == 403
    assert fetch("PUT", presigned(gateway, "PUT", f"/{bucket}/f?x-amz-acl=public-read"), b"changed")[0] == 501
    got = s3.get_object(Bucket=bucket, Key="f")
    assert (got["Metadata"], got["TagCount"], got["Body"].read()) == ({"sender": "a b"}, 1, b"hello")


def test_large_upload_may_have_headers_in_its_query(gateway, bucket):
    body = os.urandom(3 * MIB)
    assert fetch("PUT", presigned(gateway, "PUT", f"/{bucket}/f?x-amz-meta-sender=a"), body)[0] == 200
    assert read(gateway.s3, bucket, "f") == body


def test_operation_id_selects_no_other_operation(gateway, s3, bucket):
    s3.put_object(Bucket=bucket, Key="f", Body=b"hello")
    assert outcome(send(gateway, "GET", f"/{bucket}/f?x-id=GetObjectTagging")) == (200, b"hello")


def test_checksum_in_a_presigned_query_is_verified_unless_it_is_that_of_nothing(gateway, bucket):
    def put(signed, sent):
        crc = quote(base64.b64encode(zlib.crc32(signed).to_bytes(4, "big")), safe="")
        return fetch("PUT", presigned(gateway, "PUT", f"/{bucket}/f?x-amz-checksum-crc32={crc}"), sent)[0]

    assert [put(b"", b"any"), put(b"right", b"right"), put(b"right", b"wrong")] == [200, 200, 400]
    assert read(gateway.s3, bucket, "f") == b"right"


def test_odd_headers_are_stored_or_ignored(gateway, s3, bucket):
    put, get = (presigned(gateway, method, f"/{bucket}/f") for method in ["PUT", "GET"])
    for name, value in (("Expires", b"0"), ("Content-Disposition", 'inline; filename="café.pdf"'.encode())):
        assert fetch("PUT", put, b"hello", {name: value})[0] == 200
        assert fetch("GET", get)[1][name].encode("latin-1") == value
    renamed = presigned(gateway, "GET", f"/{bucket}/f?response-content-disposition=%C3%A9")
    assert fetch("GET", renamed)[1]["Content-Disposition"].encode("latin-1") == "é".encode()
    assert fetch("GET", presigned(gateway, "GET", f"/{bucket}/f?response-expires=-1"))[1]["Expires"] == "-1"
    for headers in {"If-Modified-Since": "yesterday"}, {"Range": "bytes=0-1,3-4"}:
        assert fetch("GET", get, None, headers)[::2] == (200, b"hello")
    assert fetch("PUT", put, b"changed", {"If-Unmodified-Since": "yesterday"})[0] == 501
    chunked = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-trailer": "x-amz-checksum-crc32"}
    chunked |= {"x-amz-decoded-content-length": "3", "Expires": "0"}
    for content, status in (b"new", 200), (b"bad", 400):
        crc = base64.b64encode(zlib.crc32(b"new").to_bytes(4, "big"))
        body = b"3\r\n%b\r\n0\r\nx-amz-checksum-crc32:%b\r\n\r\n" % (content, crc)
        assert outcome(send(gateway, "PUT", f"/{bucket}/f", body, chunked))[0] == status
    assert fetch("GET", get)[2] == b"new"


def test_type_comes_from_the_name_unless_one_is_stored(s3, bucket, files):
    (files() / "index.html").write_text("<p>")
    (files() / "plain").touch()
    s3.put_object(Bucket=bucket, Key="own.html", ContentType="a/b")
    types = [s3.head_object(Bucket=bucket, Key=key)["ContentType"] for key in ["index.html", "plain", "own.html"]]
    assert types == ["text/html", "binary/octet-stream", "a/b"]


def test_attributes_of_objects(s3, bucket):
    def attributes(key, **more):
        names = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"]
        return s3.get_object_attributes(Bucket=bucket, Key=key, ObjectAttributes=names, **more)

    put = s3.put_object(Bucket=bucket, Key="f", Body=b"hello", ChecksumAlgorithm="SHA256")
    got = attributes("f")
    assert (got["ETag"], got["ObjectSize"], got["StorageClass"]) == (put["ETag"].strip('"'), 5, "STANDARD")
    assert got["Checksum"]["ChecksumSHA256"] == put["ChecksumSHA256"] and "ObjectParts" not in got
    s3.upload_fileobj(io.BytesIO(bytes(9 * MIB)), bucket, "large")
    first, rest = (attributes("large", **more)["ObjectParts"] for more in [{"MaxParts": 1}, {"PartNumberMarker": 1}])
    assert (first["TotalPartsCount"], first["IsTruncated"], rest["IsTruncated"]) == (2, True, False)
    crcs = [base64.b64encode(zlib.crc32(bytes(size)).to_bytes(4, "big")).decode() for size in (8 * MIB, MIB)]
    assert first["Parts"] + rest["Parts"] == [
        {"PartNumber": 1, "Size": 8 * MIB, "ChecksumCRC32": crcs[0]},
        {"PartNumber": 2, "Size": MIB, "ChecksumCRC32": crcs[1]},
    ]
    part = s3.get_object(Bucket=bucket, Key="large", PartNumber=2)
    assert (part["ChecksumCRC32"], part["Body"].read()) == (crcs[1], bytes(MIB))
    with refused(404, "NoSuchKey"):
        attributes("missing")


def test_tags_and_location_of_a_bucket_hold_on_every_gateway(far_gateway, s3, bucket):
    far, name, tags = far_gateway.s3, f"{bucket}-west", [{"Key": f"{n:02}", "Value": "ü"} for n in range(51)]
    for location in "eu-west-1", "eu-west-2":
        s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": location})
    assert [far.get_bucket_location(Bucket=one)["LocationConstraint"] for one in (bucket, name)] == [None, "eu-west-1"]
    assert [far.head_bucket(Bucket=one)["BucketRegion"] for one in (bucket, name)] == ["us-east-1", "eu-west-1"]
    s3.put_bucket_tagging(Bucket=name, Tagging={"TagSet": tags[:50]})
    with refused(400, "InvalidTag"):
        s3.put_bucket_tagging(Bucket=name, Tagging={"TagSet": tags})
    assert far.get_bucket_tagging(Bucket=name)["TagSet"] == tags[:50]
    s3.delete_bucket_tagging(Bucket=name)
    with refused(404, "NoSuchTagSet"):
        far.get_bucket_tagging(Bucket=name)


def test_cors_rules_hold_on_every_gateway(far_gateway, s3, bucket):
    url = presigned(far_gateway, "PUT", f"/{bucket}/f")

    def preflight(origin=PAGE, method="PUT", names="content-type"):
        sent = {"Origin": origin, "Access-Control-Request-Method": method, "Access-Control-Request-Headers": names}
        status, headers, _ = fetch("OPTIONS", url, None, sent)
        return status, headers["Access-Control-Allow-Origin"]

    assert preflight() == (403, None) and fetch("OPTIONS", url)[0] == 400
    rule = {"AllowedOrigins": ["https://*.example"], "AllowedMethods": ["PUT"], "AllowedHeaders": ["Content-*"]}
    rules = [
        rule | {"ExposeHeaders": ["ETag"], "MaxAgeSeconds": 5},
        {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]},
    ]
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": rules})
    assert (preflight(), preflight("https://other.test", "GET", "")) == ((200, PAGE), (200, "*"))
    assert {preflight("https://other.test"), preflight(method="DELETE"), preflight(names="x-other")} == {(403, None)}
    for target, expected in (url, 200), (url.replace("/f?", "/g?"), 403):
        status, headers, _ = fetch("PUT", target, b"x", {"Origin": PAGE})
        granted = (headers["Access-Control-Allow-Origin"], headers["Access-Control-Expose-Headers"])
        assert (status, granted) == (expected, (PAGE, "ETag"))
    for wrong in ({"AllowedMethods": ["PATCH"]}, {"AllowedOrigins": ["*.*"]}, {"AllowedOrigins": ["x" * 40_000]}):
        with refused(400, "InvalidRequest"):
            s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule | wrong]})
    assert far_gateway.s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == rules
    for _ in range(2):
        s3.delete_bucket_cors(Bucket=bucket)
    assert preflight() == (403, None)
    with refused(404, "NoSuchCORSConfiguration"):
        s3.get_bucket_cors(Bucket=bucket)


def test_endless_checksum_holds_up_nobody_and_ends_with_its_client(cluster, bucket, files, monkeypatch):
    (files() / "sparse").touch()
    # Its checksum would take hours.
    os.truncate(files() / "sparse", 1 << 44)
    monkeypatch.setenv("TOKIO_WORKER_THREADS", "1")
    with Gateway(cluster, "eu", "--buckets-in", "/eu/s3") as gateway:
        try:
            headers = {"x-amz-copy-source": f"{bucket}/sparse", "x-amz-checksum-algorithm": "SHA256"}
            copies = [send(gateway, "PUT", f"/{bucket}/copy", b"", headers) for _ in range(3)]
            for _ in range(5):
                other = send(gateway, "HEAD", f"/{bucket}/sparse")
                other.sock.settimeout(PATIENCE)
                assert outcome(other)[0] == 200
            for copy in copies:
                copy.close()
            ended = 'responses_total{op="CopyObject",status="400"}'
            eventually("the copies to end", lambda: metrics(gateway).get(ended) == "3")
            assert keys_in(gateway.s3, bucket) == ["sparse"]
        finally:
            # A gateway that is stuck would ignore a gentler signal.
            gateway.process.kill()
