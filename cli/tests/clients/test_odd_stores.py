"""`globalfs copy` with servers, keys and disks that are not as usual. No test needs a cluster."""

import json
import os
import time

import pytest
from clouds import BUCKET, Front, Google, certify, error, only_loopback
from machines import BINARY, MIB, run

URL = f"s3://{BUCKET}/tree"
KEYS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}


@pytest.fixture
def store():
    """Google's XML API is S3's, as far as these tests go. The mock ignores `If-Match`."""
    with only_loopback(), Front(Google()) as front:
        front.behind.put("tree/file", b"soup")
        yield front


def copy(store, *arguments, code=0, **variables):
    variables = os.environ | KEYS | {"AWS_ENDPOINT_URL": store.url} | variables
    return run(BINARY, "copy", "--json", *arguments, code=code, env=variables)


def copied(done):
    return json.loads(done.stdout)["copied"]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("\naws_access_key_id = \u201chidden\u201d", "keys line 2: `aws_access_key_id` has the character U+201C"),
        ("aws_access_key_id = a\naws_session_token = hidden\u200b", "keys line 2: `aws_session_token`"),
        ("aws_access_key_id = a\naws_secret_access_key = hidden\u200b", "keys line 2: `aws_secret_access_key`"),
        ("[prod]\naws_access_key_id = hidden", "`profile`: [prod]"),
    ],
)
def test_flaw_in_a_credentials_file_is_named_without_its_value(store, tmp_path, text, complaint):
    (tmp_path / "keys").write_text(f"{text}\naws_secret_access_key = hidden")
    done = copy(store, URL, tmp_path / "out", "--credentials-file", tmp_path / "keys", code=3)
    assert complaint in done.stderr and "hidden" not in done.stderr


@pytest.mark.parametrize("name", ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_ENDPOINT_URL"])
def test_pasted_variable_is_refused(store, tmp_path, name):
    pasted = store.url.replace("127", "\u200b127")
    assert "past" in copy(store, URL, tmp_path, code=3, **{name: pasted}).stderr


@pytest.mark.parametrize("lists_etags", [True, False])
def test_object_that_is_replaced_between_two_reads_is_not_mixed(store, tmp_path, lists_etags):
    def replace(request):
        if not request.headers.get("range", "bytes=0-").startswith("bytes=0-"):
            store.behind.put("tree/file", b"n" * 5 * MIB)
        status, headers, body = store.behind(request)
        return status, headers, body if lists_etags else body.replace(b"ETag>", b"Other>")

    store.behind.put("tree/file", b"o" * 5 * MIB)
    store.fault = replace
    copy(store, URL, tmp_path)
    assert (tmp_path / "file").read_bytes().count(b"n") == 5 * MIB


def test_export_with_a_key_that_cannot_read_warns_once_or_trusts_the_times(store, tmp_path):
    store.fault = lambda one: one.method != "PUT" and one.key in store.behind.objects and error(403, "AccessDenied")
    for name in "abc":
        (tmp_path / name).write_text("old")
    time.sleep(1.1)
    copy(store, tmp_path, URL)

    again = copy(store, tmp_path, URL)
    assert copied(again) == 3 and again.stderr.count("s3:GetObject") == 1

    (tmp_path / "a").write_text("new")
    assert copied(copy(store, tmp_path, URL, "--trust-upload-times")) == 1


@pytest.mark.parametrize(("name", "advice"), [("store", "SSL_CERT_FILE"), ("ca", "CA:FALSE")])
def test_refused_certificate_is_explained(tmp_path, name, advice):
    certify(tmp_path)
    with only_loopback(), Front(Google(), [tmp_path / f"{name}.crt", tmp_path / f"{name}.key"]) as store:
        assert advice in copy(store, tmp_path / "ca.crt", URL, code=1).stderr


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
def test_accent_in_a_header_is_kept(store, encoding):
    raw = "é".encode(encoding).decode("latin-1")
    store.behind.put("tree/file", b"soup", {"content-disposition": raw, "x-amz-meta-by": raw})
    copy(store, URL, f"{URL}-2")

    [put] = store.puts("tree-2/file")
    assert put.headers["content-disposition"] == put.headers["x-amz-meta-by"] == "=?UTF-8?B?w6k=?="


def test_path_style_can_be_chosen(store, tmp_path):
    """The mock is also the proxy, so no name is resolved."""
    store.fault = lambda _: error(403, "AccessDenied")
    for option, host in [("--path-style", "s3.localhost"), ("--path-style=false", f"{BUCKET}.s3.localhost")]:
        copy(store, option, URL, tmp_path, code=7, AWS_ENDPOINT_URL="http://s3.localhost", HTTP_PROXY=store.url)
        assert store.requests[-1].headers["host"] == host
