"""The package's units in a container with a real systemd. `./x systemd` runs these tests, in their order."""

import json
import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import machines
import pytest
from machines import eventually, run

PREPARED = Path(os.environ["GLOBALFS_PREPARED"])
MOUNT = "globalfs-mount@mnt-globalfs"
SETUP = f"""
dpkg --install /globalfs.deb
globalfs init /etc/globalfs --regions eu
install -d -m 700 /etc/globalfs/buckets/eu
chown -R globalfs: /etc/globalfs
echo ONCE=--found >/run/globalfs-eu-1.once
systemctl enable --now globalfs-node@eu-1
globalfs place apply
printf 'GLOBALFS_REGION=eu\\nOPTIONS=-o durability=fsync\\n' >/etc/default/globalfs-mount
mkdir /mnt/globalfs /mnt/fstab /etc/systemd/system/{MOUNT}.service.d
printf '[Service]\\nWatchdogSec=10\\n' >/etc/systemd/system/{MOUNT}.service.d/watchdog.conf
echo 'eu@/etc/globalfs/cluster.toml /mnt/fstab globalfs _netdev,nofail,durability=fsync 0 0' >/etc/fstab
systemctl enable {MOUNT} app fstab-app
"""
# It syncs nothing, and writes most just before the mount is stopped.
APP = """
[Unit]
{order}
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'mkdir -p {home} && echo started >>{home}/log'
ExecStop=sh -ec 'for n in $$(seq 200); do seq $$n 5000 >{home}/$$n; done; echo stopped >>{home}/log'
[Install]
WantedBy=multi-user.target {unit}
"""


class Container:
    def __init__(self, root):
        self.root = root

    def boot(self, *more):
        options = ["--boot", "--register=no", "--keep-unit", "--link-journal=no", f"--bind={self.root}.fuse:/dev/fuse"]
        with self.root.with_suffix(".log").open("a") as log:
            command = ["systemd-nspawn", "--directory", self.root, "--console=pipe", *options, *more]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        find = ["pgrep", "--exact", "--parent", str(self.process.pid), "systemd"]
        self.pid = int(eventually("systemd", lambda: subprocess.run(find, capture_output=True, check=False).stdout))
        eventually("the boot", lambda: self.sh("systemctl is-system-running || true") in ["running", "degraded"])

    def halt(self):
        self.process.terminate()
        assert self.process.wait(80) == 0

    def command(self, script):
        variables = ["PATH=/usr/sbin:/usr/bin", "GLOBALFS_CONFIG=/etc/globalfs/cluster.toml"]
        return ["nsenter", "--all", f"--target={self.pid}", "env", "-i", *variables, "sh", "-ec", script]

    def sh(self, script, **options):
        return run(*self.command(script), **options).stdout.strip()

    def worker(self, point):
        script = f"import os; os.write(1, os.getxattr('{point}', 'system.globalfs.process'))"
        return json.loads(self.sh(f'python3 -c "{script}"'))["pid"]

    @contextmanager
    def loaded(self, directory):
        command = self.command(f"python3 /load.py {directory}")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
            assert load.stdout.readline()
            yield
        assert load.returncode == 0


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    root = tmp_path_factory.mktemp("machine")
    run("tar", "-C", root, "-xf", PREPARED / "systemd.tar")
    run("mknod", "--mode=666", f"{root}.fuse", "c", 10, 229)
    shutil.copy(next(PREPARED.glob("dist/*.deb")), root / "globalfs.deb")
    shutil.copy(Path(machines.__file__).with_name("load.py"), root)
    units, unit = root / "etc/systemd/system", f"{MOUNT}.service"
    (units / "app.service").write_text(
        APP.format(order=f"BindsTo={unit}\nAfter={unit}", home="/mnt/globalfs/eu/app", unit=unit)
    )
    (units / "fstab-app.service").write_text(
        APP.format(order="RequiresMountsFor=/mnt/fstab", home="/mnt/fstab/eu/fstab-app", unit="")
    )
    host = Container(root)
    host.boot()
    host.sh(SETUP)
    host.halt()
    host.boot()
    yield host
    host.halt()


def test_services_start_on_their_mounts_at_boot(host):
    assert (
        host.sh("globalfs sync /mnt/fstab; globalfs sync /mnt/globalfs; cat /mnt/globalfs/eu/*app/log")
        == "started\nstarted"
    )
    assert not list(host.root.glob("mnt/*/*"))
    host.sh("globalfs status")


def test_a_shutdown_loses_nothing(host):
    host.halt()
    host.boot()
    for home in ["/mnt/globalfs/eu/app", "/mnt/fstab/eu/fstab-app"]:
        assert host.sh(f"cat {home}/log").split() == ["started", "stopped", "started"]
        host.sh(f"for n in $(seq 200); do seq $n 5000 | cmp - {home}/$n; done")


def test_the_node_owns_what_mounts_put_into_a_folder_bucket(host):
    owners = host.sh("find /etc/globalfs/buckets/eu -ignore_readdir_race -printf '%u\n'").split()
    assert len(owners) > 400 and set(owners) == {"globalfs"}


def test_no_call_fails_in_an_upgrade(host):
    with host.loaded("/mnt/globalfs/eu"), host.loaded("/mnt/fstab/eu"):
        assert "globalfs reload" in host.sh("dpkg --install /globalfs.deb")
        host.sh(f"systemctl restart globalfs-node@eu-1; systemctl reload {MOUNT}; globalfs reload")
        for point in ["/mnt/globalfs", "/mnt/fstab"]:
            assert host.sh(f"readlink /proc/{host.worker(point)}/exe") == "/usr/bin/globalfs"


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
def test_a_worker_that_dies_or_hangs_is_replaced_under_its_programs(host, signal):
    host.sh("globalfs sync /mnt/globalfs")
    assert "log" in host.sh(f"cd /mnt/globalfs/eu/app; kill -{signal} {host.worker('/mnt/globalfs')}; sleep 1; ls")
    assert host.sh(f"systemctl show --value --property NRestarts {MOUNT}") == "0"


def test_systemd_restarts_a_keeper_that_hangs_and_then_its_service(host):
    starts = host.sh("grep -c started /mnt/fstab/eu/app/log")
    host.sh(f"systemctl kill --kill-whom=main --signal=STOP {MOUNT}")
    time.sleep(10)
    eventually("the service", lambda: host.sh("grep -c started /mnt/fstab/eu/app/log") > starts)
    assert "Watchdog timeout" in host.sh(f"journalctl --unit {MOUNT}")


def test_a_cache_node_runs_as_a_unit(host):
    host.sh("""
        globalfs cache add eu-c1 --region eu --address 127.0.0.1:4500
        chown globalfs: /etc/globalfs/tls/node.eu-c1.*
        systemctl enable --now globalfs-cache@eu-c1
        globalfs cache list
        test -s /var/cache/globalfs-cache/eu-c1/topology
        globalfs cache remove eu-c1
    """)


def test_a_user_mounts_reloads_and_unmounts(host):
    host.sh("install -d -o globalfs /home/globalfs /home/globalfs/mnt /mnt/fstab/eu/own; globalfs sync /mnt/fstab")
    script = """
        cd; globalfs mount --region eu -o subdir=/eu/own mnt
        exec 3>mnt/file; seq 5000 >&3; globalfs reload; seq 5001 9000 >&3; exec 3>&-
        pkill -KILL -u globalfs -f ^globalfs-worker; sleep 1
        seq 9000 | cmp - mnt/file; globalfs info mnt/file; globalfs umount mnt
    """
    user = "HOME=/home/globalfs setpriv --reuid globalfs --regid globalfs --clear-groups sh -e"
    assert "/eu/own/file" in host.sh(user, input=script)


def test_a_purge_leaves_only_the_data_and_the_keys(host):
    host.sh("systemctl stop mnt-fstab.mount; dpkg --purge globalfs")
    assert not host.sh("pgrep -x globalfs || true")
    for pattern in ["var/log/globalfs*", "var/cache/globalfs*", "etc/systemd/system/*.wants/globalfs*"]:
        assert not list(host.root.glob(pattern))
    assert (host.root / "var/lib/globalfs/eu-1").is_dir() and (host.root / "etc/globalfs/tls/ca.key").is_file()
