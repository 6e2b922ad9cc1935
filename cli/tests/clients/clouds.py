"""Stand-ins for three clouds: an S3 server with TLS, Azurite, and a mock of Google's XML API.

Each stands behind a front that records the requests, compares checksums as that cloud documents it, and plays faults.
"""

import base64
import ctypes
import gzip
import hashlib
import http.client
import http.server
import os
import re
import socket
import ssl
import subprocess
import threading
import time
from collections import namedtuple
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import parse_qsl, unquote
from xml.sax.saxutils import escape

import anycrc
import boto3
from azure.storage.blob import ContainerClient
from botocore.config import Config
from machines import eventually, free_port, run

BUCKET, KEY, SECRET = "gfs", "test", "dGVzdGtleQ=="
CLONE_NEWNET = 0x40000000
CRC64, CRC32C = anycrc.Model("CRC64-NVME"), anycrc.Model("CRC32-ISCSI")
Request = namedtuple("Request", "method path key query headers body")


def error(status, code):
    return status, {}, f"<Error><Code>{code}</Code><Message>a test's answer</Message></Error>".encode()


def encoded(number, length, order):
    return base64.b64encode(number.to_bytes(length, order)).decode()


CHECKSUMS = {
    "x-amz-checksum-crc32c": lambda body: encoded(CRC32C.calc(body), 4, "big"),
    "x-amz-content-sha256": lambda body: hashlib.sha256(body).hexdigest(),
    "x-ms-content-crc64": lambda body: encoded(CRC64.calc(body), 8, "little"),
    "x-goog-hash": lambda body: "crc32c=" + encoded(CRC32C.calc(body), 4, "big"),
}


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def serve(self):
        path, _, query = self.path.partition("?")
        key = unquote(path).partition(f"/{BUCKET}")[2].removeprefix("/")
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = self.rfile.read(int(headers.get("content-length", 0)))
        request = Request(self.command, self.path, key, dict(parse_qsl(query, True)), headers, body)
        status, headers, body = self.server.answer(request)
        self.send_response_only(status)
        for pair in ({"content-length": len(body)} | headers).items():
            self.send_header(*pair)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve


class Front(http.server.ThreadingHTTPServer):
    """`fault(request)` may return an answer. `damages(request)` flips a bit of a put on its way."""

    request_queue_size = 256

    def __init__(self, behind, certificate=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.behind, self.requests, self.refused, self.checksums = behind, [], [], CHECKSUMS
        self.fault = self.damages = lambda _: None
        self.url = f"http{'s' if certificate else ''}://127.0.0.1:{self.server_port}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """Killed processes leave broken connections."""

    def answer(self, request):
        self.requests.append(request._replace(body=None))
        if answer := self.fault(request):
            return answer
        if request.method == "PUT":
            if request.body and self.damages(request):
                request = request._replace(body=bytes([request.body[0] ^ 1]) + request.body[1:])
            for name, of in self.checksums.items():
                if (sent := request.headers.get(name, "UNSIGNED-PAYLOAD")) != "UNSIGNED-PAYLOAD" and sent != of(
                    request.body
                ):
                    self.refused.append(request.key)
                    return error(400, "BadDigest")
        return self.behind(request)

    def puts(self, part):
        return [request for request in self.requests if request.method == "PUT" and part in request.key]


def forward_to(port):
    def forward(request):
        connection = http.client.HTTPConnection("127.0.0.1", port)
        connection.request(request.method, request.path, request.body or None, request.headers)
        response = connection.getresponse()
        headers = {name.lower(): value for name, value in response.getheaders()}
        headers.pop("transfer-encoding", None)
        answer = response.status, headers, response.read()
        connection.close()
        return answer

    return forward


class Google:
    """Listings have 20 names a page, and objects in gzip are unpacked for whoever does not accept that."""

    def __init__(self):
        self.objects, self.uploads = {}, {}

    def __call__(self, request):
        method, _, key, query, headers, body = request
        kept = {name: value for name, value in headers.items() if re.match("x-goog-meta-|content-(type|enc)", name)}
        if not key:
            return self.list(query)
        if "uploads" in query:
            self.uploads[key] = kept, {}
            return 200, {}, b"<Result><UploadId>1</UploadId></Result>"
        if "partNumber" in query:
            self.uploads[key][1][int(query["partNumber"])] = body
            return 200, {"etag": '"1"'}, b""
        if method == "POST":
            kept, parts = self.uploads.pop(key)
            self.put(key, b"".join(part for _, part in sorted(parts.items())), kept)
            return 200, {}, b"<Result><ETag>1</ETag></Result>"
        if method == "PUT":
            if headers.get("x-goog-if-generation-match") == "0" and key in self.objects:
                return error(412, "PreconditionFailed")
            return 200, self.put(key, body, kept), b""
        if method == "DELETE":
            return (204, {}, b"") if self.objects.pop(key, None) else error(404, "NoSuchKey")
        if not (found := self.objects.get(key)):
            return error(404, "NoSuchKey")
        body, kept, _ = found
        if kept.get("content-encoding") == "gzip" and "gzip" not in headers.get("accept-encoding", ""):
            return 200, kept | {"content-encoding": "identity"}, gzip.decompress(body)
        if "range" not in headers:
            return 200, kept, body
        first, last = map(int, headers["range"].removeprefix("bytes=").split("-"))
        part = body[first : last + 1]
        return 206, kept | {"content-range": f"bytes {first}-{first + len(part) - 1}/{len(body)}"}, part

    def put(self, key, body, headers=None):
        now = time.gmtime()
        stamp = {"etag": f'"{hashlib.md5(body).hexdigest()}"', "x-goog-generation": str(time.time_ns())}
        stamp["last-modified"] = time.strftime("%a, %d %b %Y %T GMT", now)
        self.objects[key] = body, (headers or {}) | stamp, time.strftime("%FT%TZ", now)
        return stamp

    def list(self, query):
        prefix, after, rows = query.get("prefix", ""), query.get("continuation-token", query.get("start-after", "")), {}
        for key, (body, headers, modified) in sorted(self.objects.copy().items()):
            if not key.startswith(prefix):
                continue
            if "delimiter" in query and "/" in key[len(prefix) :]:
                key = key[: key.index("/", len(prefix)) + 1]
                rows[key] = f"<CommonPrefixes><Prefix>{escape(key)}</Prefix></CommonPrefixes>"
            else:
                fields = (
                    f"<Size>{len(body)}</Size><LastModified>{modified}</LastModified><ETag>{headers['etag']}</ETag>"
                )
                rows[key] = f"<Contents><Key>{escape(key)}</Key>{fields}</Contents>"
        keys = [key for key in rows if key > after]
        page = "".join(sorted(rows[key] for key in keys[:20]))
        more = f"<NextContinuationToken>{escape(keys[19])}</NextContinuationToken>" if keys[20:] else ""
        return 200, {}, f"<ListBucketResult>{page}{more}</ListBucketResult>".encode()


@contextmanager
def only_loopback():
    """Gives this thread, and all that it starts, a network from which no cloud or metadata server can be reached."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as before:
        assert libc.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            run("ip", "link", "set", "lo", "up")
            yield
        finally:
            assert libc.setns(before.fileno(), CLONE_NEWNET) == 0


@contextmanager
def server(port, *command, **variables):
    def is_listening():
        assert process.poll() is None, f"{command} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(list(map(str, command)), env=os.environ | variables) as process:
        try:
            eventually(command[0], is_listening)
            yield
        finally:
            process.kill()


def certify(directory):
    """Returns the files of an authority's certificate, and of a server's certificate and key."""
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-subj"]
    run(*new, "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt", cwd=directory)
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", *extensions]
    run(*new, "/CN=store", *signed, "-keyout", "store.key", "-out", "store.crt", cwd=directory)
    return [directory / name for name in ["ca.crt", "store.crt", "store.key"]]


class Clouds:
    """The fronts and credentials files by their schemes, and clients that pass by the fronts."""

    def __init__(self, root, stack):
        (root / "s3" / BUCKET).mkdir(parents=True)
        self.authority, *certificate = certify(root)
        s3_port, azure_port, self.google = free_port(), free_port(), Google()
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        stack.enter_context(
            server(s3_port, os.environ["GLOBALFS_DELAYED_S3"], root / "s3", f"127.0.0.1:{s3_port}", **keys)
        )
        azurite = [
            Path(os.environ["GLOBALFS_NODE_MODULES"]) / "node_modules/.bin/azurite-blob",
            "--blobPort",
            azure_port,
        ]
        azurite += ["--blobHost", "127.0.0.1", "--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"]
        stack.enter_context(server(azure_port, *azurite, "--silent", "--loose", AZURITE_ACCOUNTS=f"{KEY}:{SECRET}"))
        self.azure = ContainerClient(
            f"http://127.0.0.1:{azure_port}/{KEY}", BUCKET, {"account_name": KEY, "account_key": SECRET}
        )
        self.azure.create_container()
        config = Config(request_checksum_calculation="when_required", response_checksum_validation="when_required")
        lower_keys = {name.lower(): value for name, value in keys.items()}
        self.s3 = boto3.client(
            "s3", "us-east-1", endpoint_url=f"http://127.0.0.1:{s3_port}", config=config, **lower_keys
        )
        fronts = Front(forward_to(s3_port), certificate), Front(forward_to(azure_port)), Front(self.google)
        self.fronts = dict(zip(["s3", "az", "gs"], map(stack.enter_context, fronts)))
        self.credentials = {scheme: root / f"{scheme}.keys" for scheme in self.fronts}
        self.credentials["s3"].write_text(f"aws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
        self.credentials["az"].write_text(f"azure_storage_account_name = {KEY}\nazure_storage_account_key = {SECRET}\n")
        self.credentials["gs"].write_text(
            '{"private_key":"","private_key_id":"","client_email":"","disable_oauth":true}'
        )

    def endpoint(self, scheme):
        return self.fronts[scheme].url + (f"/{KEY}" if scheme == "az" else "")

    def bucket(self, scheme, prefix):
        """As in cluster.toml."""
        where = f'url = "{scheme}://{BUCKET}/{prefix}", endpoint = "{self.endpoint(scheme)}", allow_http = true'
        return f'{{ {where}, create = true, credentials_file = "{self.credentials[scheme]}" }}'

    def keys(self, scheme, prefix):
        if scheme == "s3":
            return {one["Key"] for one in self.s3.list_objects_v2(Bucket=BUCKET, Prefix=prefix).get("Contents", [])}
        found = self.azure.list_blob_names() if scheme == "az" else self.google.objects.copy()
        return {key for key in found if key.startswith(prefix)}

    def put(self, scheme, key, body):
        if scheme == "s3":
            self.s3.put_object(Bucket=BUCKET, Key=key, Body=body)
        else:
            self.azure.upload_blob(key, body, overwrite=True) if scheme == "az" else self.google.put(key, body)

    def delete(self, scheme, key):
        if scheme == "s3":
            self.s3.delete_object(Bucket=BUCKET, Key=key)
        else:
            self.azure.delete_blob(key) if scheme == "az" else self.google.objects.pop(key)


@contextmanager
def three_clouds(root):
    with only_loopback(), ExitStack() as stack:
        clouds = Clouds(root, stack)
        os.environ["SSL_CERT_FILE"], before = str(clouds.authority), os.environ.get("SSL_CERT_FILE")
        stack.callback(lambda: os.environ.update(SSL_CERT_FILE=before) if before else os.environ.pop("SSL_CERT_FILE"))
        yield clouds
