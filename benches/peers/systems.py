"""Starts and mounts each file system. All servers are at the near site, except the learners of GlobalFS."""

import os
import shutil
import uuid
from dataclasses import dataclass, replace
from pathlib import Path

import protection
from network import NEAR_ADDRESS
from processes import run, start, wait_for


@dataclass
class Setting:
    """What a file system needs to start."""

    folder: Path
    globalfs: Path
    juicefs: Path | None
    round_trip_ms: int
    at_far_site: list


@dataclass
class Mounted:
    """One directory as three mounts show it: two at the near site and one at the far site."""

    name: str
    version: str
    near: Path
    neighbour: Path
    far: Path


def mount_three(setting, name, version, command):
    """Runs `command(mount point)`, which stays in the foreground, once for each mount."""
    points = [setting.folder / point for point in ("near", "neighbour", "far")]
    for point, prefix in zip(points, [[], [], setting.at_far_site]):
        point.mkdir()
        start(f"{point}.log", *prefix, *command(point))
    wait_for(f"the mounts of {name}", lambda: all(map(os.path.ismount, points)))
    return [Mounted(name, version.strip(), *points)]


def local(setting):
    kind = run("findmnt", "--noheadings", "--output", "FSTYPE", "--target", setting.folder).split()[-1]
    return [Mounted(kind, f"Linux {os.uname().release}", *[setting.folder] * 3)]


def globalfs(setting):
    """Three voters near, and a learner far away, with history and the backup.

    The distance is that of its own emulation, which also delays requests to the other site's bucket, a folder.
    """
    folder, binary = setting.folder, setting.globalfs
    (folder / "distance").write_text(f"regions near far\nrtt near far {setting.round_trip_ms}ms\n")
    cluster = ["--data", folder / "data", "--regions", "near,far", "--nodes-per-region", 3]
    start(folder / "up.log", binary, "up", *cluster, "--wan", folder / "distance", "--mount", folder / "unused")
    wait_for("GlobalFS", lambda: "ready:" in (folder / "up.log").read_text())
    protection.switch_on(binary, folder / "data/cluster.toml")
    mounted = []
    for mode in ("call", "fsync"):
        points = [folder / f"{mode}-{point}" for point in ("near", "neighbour", "far")]
        for point, region in zip(points, ["near", "near", "far"]):
            point.mkdir()
            options = f"durability={mode},log={point}.log,cache_dir={point}.cache"
            run(binary, "--config", folder / "data/cluster.toml", "mount", "--region", region, "-o", options, point)
        version = run(binary, "--version").strip()
        mounted.append(Mounted(f"GlobalFS `{mode}`", version, *[point / "near" for point in points]))
    return mounted


def cephfs(setting):
    """One monitor and three BlueStore daemons that each keep a copy of everything, with two file systems.

    Each has one metadata server. By default that answers before an update is durable; the second does not.
    """
    folder, cluster = setting.folder, uuid.uuid4()
    config = folder / "ceph.conf"
    config.write_text(f"""[global]
fsid = {cluster}
mon_host = v2:{NEAR_ADDRESS}:3300
public_network = {NEAR_ADDRESS}/24
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
run_dir = {folder}
crash_dir = {folder}
log_file = {folder}/$name.log
admin_socket = ""
mon_data = {folder}/$name
osd_data = {folder}/$name
mds_data = {folder}/$name
osd_crush_chooseleaf_type = 0
osd_pool_default_pg_autoscale_mode = off
bluestore_block_size = {8 << 30}
[mds.durable]
mds_early_reply = false
""")

    def ceph(*words):
        return run("ceph", "--conf", config, *words, timeout=60)

    def serve(kind, name):
        start(folder / f"{kind}.{name}.out", f"ceph-{kind}", "--conf", config, "--id", name, "--foreground")

    run("monmaptool", "--create", "--fsid", cluster, "--addv", "a", f"[v2:{NEAR_ADDRESS}:3300]", folder / "monmap")
    run("ceph-mon", "--conf", config, "--id", "a", "--mkfs", "--monmap", folder / "monmap")
    serve("mon", "a")
    for _ in range(3):
        disk = uuid.uuid4()
        number = ceph("osd", "new", disk).strip()
        (folder / f"osd.{number}").mkdir()
        run("ceph-osd", "--conf", config, "--id", number, "--mkfs", "--osd-uuid", disk)
        serve("osd", number)
    wait_for("Ceph's disks", lambda: "3 up" in ceph("osd", "stat"))
    version = " ".join(run("ceph", "--version").split()[:3])
    mounted = []
    # A new file system gets the only metadata server that has none yet.
    for name, column in [("early", "CephFS"), ("durable", "CephFS, no early replies")]:
        pools = [f"{name}-names", f"{name}-contents"]
        for pool in pools:
            ceph("osd", "pool", "create", pool, 16)
        ceph("fs", "new", name, *pools)
        (folder / f"mds.{name}").mkdir()
        serve("mds", name)
        wait_for("Ceph's metadata server", lambda: f"{name}=up:active" in ceph("mds", "stat"))
        (folder / name).mkdir()
        client = ["ceph-fuse", "--conf", config, "--client_fs", name, "-f"]
        mounted += mount_three(replace(setting, folder=folder / name), column, version, lambda point: [*client, point])
    return mounted


def glusterfs(setting):
    """Three bricks that each keep a copy of everything, with the settings that its manual gives for small files."""
    folder = setting.folder
    # glusterd has fixed paths. These mounts exist only in the comparison's namespace.
    shutil.copytree("/var/lib/glusterd/groups", folder / "state/groups")
    for own, fixed in [("state", "/var/lib/glusterd"), ("logs", "/var/log/glusterfs"), ("run", "/run")]:
        (folder / own).mkdir(exist_ok=True)
        run("mount", "--bind", folder / own, fixed)
    start(folder / "glusterd.log", "glusterd", "--no-daemon")

    def volume(*words):
        return run("gluster", "--mode=script", "volume", *words)

    wait_for("glusterd", lambda: volume("list") is not None)
    volume("create", "compared", "replica", 3, *[f"{NEAR_ADDRESS}:{folder}/brick-{n}" for n in range(3)], "force")
    volume("set", "compared", "group", "metadata-cache")
    volume("start", "compared")
    client = ["glusterfs", "--no-daemon", f"--volfile-server={NEAR_ADDRESS}", "--volfile-id=compared"]
    version = run("glusterfs", "--version").splitlines()[0]
    return mount_three(setting, "GlusterFS", version, lambda point: [*client, point])


def juicefs(setting):
    """One Redis for the metadata and one for the contents; both flush every write."""
    folder, binary = setting.folder, setting.juicefs
    for port in (7001, 7002):
        (folder / str(port)).mkdir()
        network = ["--bind", NEAR_ADDRESS, "--port", port, "--protected-mode", "no"]
        disk = ["--dir", folder / str(port), "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        start(folder / f"{port}.log", "redis-server", *network, *disk)
        wait_for("Redis", lambda: run("redis-cli", "-h", NEAR_ADDRESS, "-p", port, "ping"))
    names, contents = (f"redis://{NEAR_ADDRESS}:{port}/0" for port in (7001, 7002))
    run(binary, "format", "--storage", "redis", "--bucket", contents, "--trash-days", 0, names, "compared")

    def command(point):
        return [binary, "mount", "--no-usage-report", "--cache-dir", f"{point}.cache", names, point]

    return mount_three(setting, "JuiceFS", run(binary, "--version").split("+")[0], command)


# By name: how it starts, and a program that it needs.
SYSTEMS = {
    "local": (local, "findmnt"),
    "cephfs": (cephfs, "ceph-fuse"),
    "glusterfs": (glusterfs, "glusterd"),
    "juicefs": (juicefs, "redis-server"),
    "globalfs": (globalfs, "mount"),
}
