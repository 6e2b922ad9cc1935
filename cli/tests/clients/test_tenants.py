"""Tenants as their users meet them. `partition-replica/tests/it/tenants.rs` has the requests of modified clients."""

import base64
import errno
import fcntl
import gzip
import io
import json
import os
import re
import stat
import subprocess
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest
from machines import (
    BINARY,
    MIB,
    Gateway,
    eventually,
    fails,
    files_with,
    free_port,
    fsx,
    read,
    refused,
    run,
    running,
    s3_client,
    soon,
)

CONTENT = os.urandom(5 * MIB)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("tenants")) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOBALFS_TENANTS", str(cluster.root / "joined"))
        cluster.add_cache("eu-c1")
        yield cluster


class Tenant:
    """It has an encrypted subvolume, and the machine gpu-1."""

    def __init__(self, cluster, *grant):
        self.cluster, self.name = cluster, f"acme-{next(cluster.numbers)}"
        self.path, self.machine = cluster.subvolume("--encrypt", "--key-saved"), cluster.root / "joined" / self.name
        self.command("create", "--write", self.path, *grant)
        run(BINARY, "join", "--name", "gpu-1", input=self.command("token").stdout)

    def command(self, action, *arguments, **options):
        return self.cluster.command("tenant", action, self.name, *arguments, **options)

    def mounting(self, options="", path=None):
        return self.cluster.mounting(f"subdir={path or self.path},{options}", self.machine)


@pytest.fixture
def tenant(cluster):
    return Tenant(cluster)


def is_locked_out(mount):
    try:
        os.utime(mount)
    except PermissionError:
        return True
    return False


@pytest.mark.parametrize("durability", ["call", "fsync"])
def test_rights_and_squashed_root(cluster, durability):
    shared, foreign = cluster.subvolume(region="us"), cluster.subvolume()
    (cluster.mounted(shared) / "model").write_bytes(CONTENT)
    tenant = Tenant(cluster, "--read", shared)
    with tenant.mounting(f"durability={durability}", "/") as mount:
        own, model = mount / tenant.path[1:], mount / shared[1:] / "model"
        for number in range(30):
            (own / f"d{number}").mkdir()
        run("cp", "-a", model, own / "d0")
        (own / "d0").rename(own / "d1/moved")
        (own / "small").write_text("text")
        os.setxattr(own / "small", "user.note", b"1")
        for number, call in [
            (errno.EACCES, lambda: os.listdir(mount / foreign[1:])),
            (errno.EACCES, (mount / "eu/new").touch),
            (errno.EROFS, model.unlink),
            (errno.EROFS, lambda: model.open("r+b")),
            (errno.EROFS, model.with_name("new").touch),
            (errno.EPERM, lambda: (own / "small").chmod(0o4755)),
            (errno.EPERM, lambda: os.open(own / "program", os.O_CREAT | os.O_WRONLY, 0o4755)),
            (errno.EPERM, lambda: os.mknod(own / "device", stat.S_IFCHR | 0o600, 259)),
            (errno.EPERM, lambda: os.setxattr(own / "small", "trusted.note", b"1")),
        ]:
            with fails(number):
                call()
        assert (sorted(os.listdir(mount)), os.listdir(mount / "eu")) == (["eu", "us"], [own.name])
        run(BINARY, "sync", mount)
        for command in [["status"], ["snapshot", "create", "/", "x"], ["quota", "set", tenant.path, "--bytes", "none"]]:
            run(BINARY, "--config", tenant.machine / "cluster.toml", *command, code=7)
    copy = cluster.mounted(tenant.path) / "d1/moved/model"
    assert (copy.stat().st_uid, copy.stat().st_gid, copy.read_bytes()) == (65534, 65534, CONTENT)
    with tenant.mounting(path=shared) as mount, (mount / "model").open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)


def test_fixed_owner_in_a_mount_that_cannot_see_the_buckets(cluster, tmp_path):
    tenant = Tenant(cluster, "--owner", "1500:1500")
    script = """mount -t tmpfs none "$1" && "$0" mount --region eu -o "$2" "$3" || exit
        head -c 100000 /dev/zero > "$3/file"; chown 9 "$3/file"; stat -c %u:%g "$3/file"; "$0" umount "$3" """
    options = f"tenant={tenant.name},subvolume={tenant.path},as_user=5:6,cache_size=0"
    done = run("unshare", "-m", "sh", "-c", script, BINARY, cluster.root / "buckets", options, tmp_path)
    assert "5:6" in done.stdout and "not permitted" in done.stderr
    file = cluster.mounted(tenant.path) / "file"
    assert (file.stat().st_uid, file.read_bytes()) == (1500, bytes(100_000))


def test_new_right_shows_in_a_directory_that_was_listed_before(cluster, tenant):
    other = cluster.subvolume()
    with tenant.mounting(path="/") as mount:
        assert os.listdir(mount / "eu") == [os.path.basename(tenant.path)]
        tenant.command("set", "--read", other)
        # The kernel keeps a missing name for a minute. statvfs makes each look wait for the mount.
        soon("the new name", lambda: os.statvfs(mount) and os.access(mount / other[1:], os.F_OK))


def test_clone_history_quota_and_copies(cluster, tenant):
    origin = cluster.subvolume("--encrypt")
    (cluster.mounted(origin) / "file").write_bytes(CONTENT)
    cluster.command("clone", origin, clone := f"{origin}-clone", "--subvolume")
    cluster.command("quota", "set", clone, "--bytes", "8MiB")
    cluster.command("data", "set", clone, "--regions", "eu,us", "--sync", "1")
    cluster.command("snapshot", "create", "/", "cloned")
    with tenant.mounting(path="/") as mount:
        assert len(os.listdir(mount / "eu")) == 1
        tenant.command("set", "--write", clone)
        eventually("the new right", lambda: len(os.listdir(mount / "eu")) == 2)
        own = mount / clone[1:]
        assert (own / "file").read_bytes() == CONTENT
        (own / "file").unlink()
        before = cluster.blobs()
        run("cp", own / ".snapshots/cloned/file", own / "again")
        assert {len(list(cluster.root.glob(f"buckets/**/{name}"))) for name in cluster.blobs() - before} == {2}
        with fails(errno.EDQUOT):
            (own / "more").write_bytes(CONTENT)
        (cluster.mounted(origin) / "hidden").touch()
        changes = run(BINARY, "snapshot", "diff", mount, "cloned").stdout
        assert "again" in changes and "hidden" not in changes


def test_cache_node_copies_a_synced_blob_before_its_commit(cluster, tenant):
    cluster.command("data", "set", tenant.path, "--regions", "eu,ap", "--sync", "1")
    outside = cluster.mounted(tenant.path) / "file"
    with tenant.mounting() as mount:
        before = cluster.blobs()
        descriptor = os.open(mount / "file", os.O_CREAT | os.O_WRONLY)
        os.fsync(descriptor)
        with cluster.with_full_bucket():
            os.write(descriptor, CONTENT[:100_000])
            with fails(errno.ENOSPC):
                os.fsync(descriptor)
            assert outside.stat().st_size == 0
        os.fsync(descriptor)
        os.write(descriptor, CONTENT[100_000:200_000])
        os.close(descriptor)
        assert [len(list(cluster.root.glob(f"buckets/ap/**/{name}"))) for name in cluster.blobs() - before] == [1, 1]
    assert outside.read_bytes() == CONTENT[:200_000]


def test_subvolume_outlives_the_region_of_its_writer(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOBALFS_TENANTS", str(tmp_path / "joined"))
    with running(tmp_path) as cluster:
        cluster.add_cache("us-c1", "us")
        _, cache = cluster.add_cache("eu-c1")
        cluster.command("subvolume", "create", "/orders", "--encrypt", "--key-saved")
        cluster.mounted("/orders").chmod(0o777)
        cluster.command("quota", "set", "/orders", "--bytes", "8MiB")
        tenant = Tenant(cluster, "--write", "/orders")
        bucket, versions = tmp_path / "buckets/eu", [CONTENT[at : at + 100_000] for at in range(3)]
        with tenant.mounting(path="/orders") as near, cluster.mounting("subdir=/orders", tenant.machine, "us") as far:
            (near / "before").write_bytes(versions[0])
            cluster.insist("place", "set", "/orders", "--survive", "eu,us,ap")
            (near / "last").write_bytes(versions[0])
            (near / "last").write_bytes(versions[1])
            cache.kill()
            with cluster.without_node("eu-1"):
                lost = bucket.rename(tmp_path / "lost")
                bucket.touch()
                assert [(far / name).read_bytes() for name in ["before", "last"]] == versions[:2]
                (far / "after").write_bytes(versions[2])
                assert (cluster.mount / "orders/after").read_bytes() == versions[2]
                bucket.unlink()
                lost.rename(bucket)


def test_fsx_while_one_of_two_cache_nodes_is_killed(cluster, tenant):
    machine, cache = cluster.add_cache("eu-c2")
    with tenant.mounting("cache_size=0") as mount, fsx(mount / "fsx") as process:
        eventually("a blob on the second node", lambda: any((machine / "cache").rglob("????-*")))
        cache.kill()
        assert (process.poll(), process.wait()) == (None, 0)
        assert (mount / "fsx").read_bytes() == cluster.mounted(f"{tenant.path}/fsx").read_bytes()
    cluster.command("cache", "remove", "eu-c2")


def test_region_without_a_cache_node_is_named(cluster, tenant):
    with cluster.mounting(f"subvolume={tenant.path}", tenant.machine, "us") as mount, fails(errno.EIO):
        (mount / "file").write_bytes(CONTENT)
    assert "globalfs cache add" in (tenant.machine / "log").read_text()


def test_full_bucket_behind_a_cache_node(cluster, tenant):
    _, cache = cluster.add_cache("ap-c1", "ap")
    with cluster.mounting(f"subvolume={tenant.path}", tenant.machine, "ap") as mount:
        descriptor = os.open(mount / "file", os.O_CREAT | os.O_WRONLY)
        with cluster.with_full_bucket():
            os.write(descriptor, CONTENT[: 2 * MIB])
            with fails(errno.ENOSPC):
                os.fsync(descriptor)
        os.close(descriptor)
    assert cluster.mounted(f"{tenant.path}/file").read_bytes() == CONTENT[: 2 * MIB]
    cluster.command("cache", "remove", "ap-c1")
    cache.terminate()


def test_console_refuses_a_tenants_certificate(cluster, tenant):
    def get(stem):
        name, keys = f"node.ap-1.globalfs:{port}", ["--cert", f"{stem}.crt", "--key", f"{stem}.key"]
        command = ["curl", "-f", "--cacert", cluster.operator / "tls/ca.crt", *keys, "--resolve", f"{name}:127.0.0.1"]
        return subprocess.run([*command, f"https://{name}/"], capture_output=True, check=False).stdout

    with cluster.without_node("ap-1", "--console", f"0.0.0.0:{(port := free_port())}"):
        pass
    assert b"<html" in get(cluster.operator / "tls/client.eu")
    assert get(tenant.machine / f"tls/tenant.{tenant.name}") == b""


def test_full_disk_leaves_a_gap_in_the_audit_trail_and_stops_nothing(cluster):
    trail, disk = cluster.nodes["us-1"][0] / "audit.jsonl", cluster.root / "buckets/ap"
    (disk / "audit").touch()
    run("cp", "/dev/zero", disk / "filler", code=1)
    run("ln", "-sf", disk / "audit", trail)
    directory = cluster.mounted("/us")
    eventually("an alarm", lambda: directory.touch() or "cannot write its audit trail" in json.dumps(cluster.status()))
    (disk / "filler").unlink()
    directory.touch()
    assert cluster.audit("us-1", event="gap")[0]["lines"] > 0
    trail.unlink()


def test_tokens_that_are_used_expired_revoked_or_damaged(tenant, tmp_path):
    def join(token, name="new"):
        command = [BINARY, "join", "--name", name, "--dir", tmp_path / name]
        done = subprocess.run(command, input=token, capture_output=True, check=False)
        return done.returncode, done.stderr.decode()

    expired, token = tenant.command("token", "--valid", "1s").stdout, tenant.command("token").stdout
    assert join(token.encode(), "gpu-1")[0] == 9
    mailed = "\r\n".join(textwrap.wrap(token)).encode("utf-16")
    with ThreadPoolExecutor() as pool:
        assert sorted(code for code, _ in pool.map(join, [mailed] * 3, "abc")) == [0, 7, 7]
    time.sleep(1)
    changed = token[:900] + token[900:920][::-1] + token[920:]
    for text, code, cause in [
        (token, 7, "used up"),
        (expired, 7, "expired"),
        (token[:-9], 2, "damaged"),
        (changed, 2, "damaged"),
        ("", 2, "not a token"),
    ]:
        assert cause in run(BINARY, "join", "--name", "new", input=text, code=code).stderr
    token = tenant.command("token").stdout
    tenant.command("revoke", "--tokens")
    assert "revoked" in run(BINARY, "join", input=token, code=7).stderr
    with tenant.mounting() as mount:
        assert not is_locked_out(mount)


def test_revocation_holds_when_the_command_returns(cluster, tenant, tmp_path):
    run(BINARY, "join", "--name", "gpu-2", "--dir", tmp_path, input=tenant.command("token").stdout)
    (cluster.mounted(tenant.path) / "file").write_bytes(CONTENT)
    with tenant.mounting() as mount, cluster.mounting(f"subvolume={tenant.path}", tmp_path) as other:
        with (mount / "file").open("rb") as file:
            tenant.command("revoke", "--machine", "gpu-1")
            assert (is_locked_out(mount), is_locked_out(other)) == (True, False)
            with pytest.raises(OSError):
                file.read()
        assert "revoked" in (tenant.machine / "log").read_text()
        tenant.command("set", "--read", tenant.path)
        assert is_locked_out(other)
    assert "revoked" in run(BINARY, "mount", "--tenant", tenant.name, "--region", "eu", mount, code=7).stderr
    listed = next(one for one in cluster.json("tenant", "list")["tenants"] if one["name"] == tenant.name)
    assert (listed["machines"], listed["read"]) == (["gpu-2"], [tenant.path])


def test_revocation_names_a_region_that_is_cut_off_and_reaches_it_later(cluster):
    tenant = Tenant(cluster, "--write", path := cluster.subvolume(region="ap"))
    with cluster.mounting(f"subvolume={path}", tenant.machine, "ap") as far, tenant.mounting() as near:
        with cluster.with_cut("ap", "*"):
            # Nothing shows when the nodes have read the file.
            time.sleep(2)
            assert "ap-1" in tenant.command("delete", code=6).stderr
            assert is_locked_out(near)
        eventually("the revocation", lambda: is_locked_out(far))


def test_gateway_key_and_python_act_as_the_tenant(cluster, tenant):
    keys, foreign = cluster.operator / "gateway.keys", cluster.subvolume()
    key = cluster.json("gateway", "key", "add", tenant.name, "--keys", keys, "--tenant", tenant.name)
    files = fsspec.filesystem("globalfs", tenant=tenant.name, region="eu")
    with Gateway(cluster, "eu", "--bucket", f"own={tenant.path}", "--bucket", f"other={foreign}") as gateway:
        s3 = s3_client(gateway.endpoint, key)
        s3.put_object(Bucket="own", Key="a/object", Body=CONTENT)
        files.pipe(f"{tenant.path}/copy", files.cat(f"{tenant.path}/a/object"))
        assert read(s3, "own", "copy") == CONTENT
        gateway.s3.put_object(Bucket="other", Key="secret", Body=b"1")
        assert [one["Name"] for one in s3.list_buckets()["Buckets"]] == ["own"]
        with refused(403, "AccessDenied"):
            read(s3, "other", "secret")
        with fails(errno.EACCES):
            files.cat(f"{foreign}/secret")
        tenant.command("revoke", "--all")
        with refused(403, "AccessDenied"):
            read(s3, "own", "copy")
        with fails(errno.EACCES):
            files.mkdir(f"{tenant.path}/late")
    with pytest.raises(ValueError, match="globalfs join"):
        fsspec.filesystem("globalfs", tenant="unknown", region="eu")


def test_gateway_key_of_a_tenant_uploads_in_parts(cluster, tenant):
    keys, inside = cluster.operator / "gateway.keys", tenant.path.removeprefix("/eu/")
    key = cluster.json("gateway", "key", "add", tenant.name, "--keys", keys, "--tenant", tenant.name)
    (cluster.mounted(tenant.path) / "far").mkdir()
    cluster.command("place", "set", f"{tenant.path}/far", "--group", "us")
    with Gateway(cluster, "eu", "--bucket", f"own={tenant.path}", "--bucket", "above=/eu") as gateway:
        s3 = s3_client(gateway.endpoint, key)
        for bucket, name in [("own", "near"), ("own", "far/f"), ("above", f"{inside}/from-above")]:
            s3.upload_fileobj(io.BytesIO(CONTENT * 2), bucket, name)
            assert read(s3, bucket, name) == CONTENT * 2
    assert sorted(os.listdir(cluster.mounted(tenant.path))) == ["far", "from-above", "near"]


def test_parts_of_a_tenant_are_refused_if_they_would_leave_a_tree_of_only(cluster, tenant):
    keys = cluster.operator / "gateway.keys"
    key = cluster.json("gateway", "key", "add", tenant.name, "--keys", keys, "--tenant", tenant.name)
    private = f"{tenant.path}/private"
    cluster.mounted(private).mkdir()
    cluster.command("data", "set", private, "--only", "eu")
    with Gateway(cluster, "eu", "--bucket", f"own={tenant.path}", "--bucket", f"private={private}") as gateway:
        s3 = s3_client(gateway.endpoint, key)
        with pytest.raises(s3.exceptions.ClientError, match="--only"):
            s3.create_multipart_upload(Bucket="own", Key="private/f")
        assert "Uploads" not in s3.list_multipart_uploads(Bucket="own")
        s3.upload_fileobj(io.BytesIO(CONTENT * 2), "private", "f")
        assert read(s3, "own", "private/f") == CONTENT * 2


def test_gateway_divides_its_memory_among_the_tenants_of_its_keys(cluster, tenant, monkeypatch):
    def add(one):
        return cluster.json("gateway", "key", "add", one.name, "--keys", keys, "--tenant", one.name)

    def shares():
        return [int(size) // MIB for size in re.findall(r"memory\W+(\d{7,})", (gateway.machine / "log").read_text())]

    keys, late = cluster.machine("client.eu") / "gateway.keys", Tenant(cluster)
    first = add(tenant)
    monkeypatch.setenv("RUST_LOG", "gateway=debug")
    with Gateway(cluster, "eu", "--bucket", f"own={tenant.path}", "--memory", "128MiB", keys=keys) as gateway:
        s3, keys = s3_client(gateway.endpoint, first), gateway.keys
        s3.put_object(Bucket="own", Key="f", Body=CONTENT * 3)
        assert shares() == [64]
        running_download = s3.get_object(Bucket="own", Key="f")["Body"]
        add(late)
        eventually("the smaller share", lambda: s3.head_bucket(Bucket="own") and shares() == [64, 32])
        s3.put_object(Bucket="own", Key="f", Body=CONTENT * 4)
        assert (running_download.read(), read(s3, "own", "f")) == (CONTENT * 3, CONTENT * 4)
        assert "restart the gateway" not in (gateway.machine / "log").read_text()
        cluster.command("gateway", "key", "add", "third", "--keys", keys, "--tenant", "third")
        eventually("the warning", lambda: "--memory 128MiB" in (gateway.machine / "log").read_text())


def test_audit_has_every_acknowledged_update_after_a_kill(cluster, tenant):
    identity, names = f"tenant.{tenant.name}/gpu-1", {f'"{number}\n' for number in range(200)}
    (cluster.mounted(tenant.path) / "file").write_bytes(CONTENT)
    with tenant.mounting("durability=fsync") as mount:
        (mount / "file").read_bytes()
        for name in names:
            (mount / name).mkdir()
        run("sync", mount)
        with cluster.without_node("eu-1"):
            made = cluster.audit(identity=identity, op="mkdir", outcome="ok")
            assert {line["names"][0]["name"] for line in made} == names
        assert cluster.audit(identity=identity, op="read")[0]["inodes"] == [(mount / "file").stat().st_ino]
        assert cluster.audit(op="join", details={"tenant": tenant.name, "machine": "gpu-1"})
        assert cluster.audit(op="access", identity="client.admin")
        trail = cluster.nodes["eu-1"][0] / "audit.jsonl"
        trail.rename(trail.with_suffix(".1"))
        eventually("a new file", trail.exists)
        (mount / "file").unlink()
    assert cluster.audit(identity=identity, op="unlink")


def test_audit_has_a_refused_read(cluster, tenant):
    with tenant.mounting(path="/") as mount:
        assert not os.access(mount / "eu/foreign", os.F_OK)
    assert cluster.audit(event="refusal", identity=f"tenant.{tenant.name}/gpu-1", request="read", name="foreign")


def test_quota_without_inodes_gets_a_warning(cluster, tenant):
    assert "--inodes" in tenant.command("set", "--write", cluster.subvolume("--bytes", "1MiB")).stderr
    assert "--inodes" not in tenant.command("set", "--write", cluster.subvolume("--bytes", "1MiB", "--inodes", "9")).stderr


def test_no_secret_is_in_logs_or_the_archive(cluster, tenant, tmp_path, monkeypatch):
    monkeypatch.setenv("RUST_LOG", "debug")
    token = tenant.command("token")
    joined = run(BINARY, "join", "--name", "again", input=token.stdout)
    with tenant.mounting() as mount:
        (mount / "file").write_bytes(CONTENT)
        for number, machine in enumerate([tenant.machine, cluster.operator]):
            run(BINARY, "--config", machine / "cluster.toml", "debug", "-o", tmp_path / f"{number}.tar.gz")
            run("tar", "-xf", f"{number}.tar.gz", "--one-top-level", cwd=tmp_path)
    logs = [*cluster.root.glob("*/log"), *cluster.root.glob("*/audit.*"), tenant.machine / "log"]
    (tmp_path / "logs").write_text("".join([token.stderr, joined.stderr, *(log.read_text() for log in logs)]))
    assert files_with(b"DEBUG", tmp_path)
    inside = json.loads(gzip.decompress(base64.urlsafe_b64decode(token.stdout[5:].strip() + "==")))
    master = bytes.fromhex((cluster.operator / "tls/content.keys").read_text().split()[-1])
    texts = [token.stdout[100:140].encode(), inside["key"].splitlines()[1].encode()]
    for secret in [master, bytes(inside["secret"]), (tenant.machine / "tls/machine.secret").read_bytes()]:
        texts += [secret, secret.hex().encode(), str(list(secret)).encode(), ",".join(map(str, secret)).encode()]
    assert [files_with(text, tmp_path) for text in texts] == [[]] * len(texts)
