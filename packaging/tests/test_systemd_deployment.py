"""The commands of docs/deployment.md, each on its own machine, with MinIO. `./x systemd` runs them."""

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import machines
import pytest
from machines import eventually, run
from test_systemd import PREPARED, Container

MANUAL = (Path(__file__).parents[2] / "docs/deployment.md").read_text()
STORE = "192.0.2.1"
DIGEST = "cd /mnt/globalfs/kept && find . -type f | sort | xargs sha256sum"


class Network:
    def __init__(self, folder):
        self.folder = folder
        self.image = folder / "image"
        self.hosts = {}
        self.token = ""

    def start_store(self):
        run("ip", "-batch", "-", input=f"link add lan up type bridge\naddress add {STORE}/24 dev lan\n")
        names = ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName=IP:{STORE}", "-subj", "/CN=store"]
        files = ["-keyout", "private.key", "-out", "public.crt"]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *names, *files, cwd=self.folder)

        self.variables = {
            "PATH": f"{PREPARED}/minio/bin:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "MINIO_ROOT_USER": "owner",
            "MINIO_ROOT_PASSWORD": "password",
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
            "MC_HOST_store": f"https://owner:password@{STORE}:9000",
            "SSL_CERT_FILE": str(self.folder / "public.crt"),
        }
        command = ["minio", "server", "--quiet", "--address", f"{STORE}:9000", "--certs-dir", ".", "objects"]
        self.store = subprocess.Popen(command, cwd=self.folder, env=self.variables)
        self.mc("ready", "store")
        self.mc("mb", "store/data-us", "store/data-eu")

    def mc(self, *words):
        run("mc", *words, env=self.variables)

    def make_image(self):
        self.image.mkdir()
        run("tar", "-C", self.image, "-xf", PREPARED / "systemd.tar")
        run("dpkg", "--root", self.image, "--install", next(PREPARED.glob("dist/*.deb")))
        run("install", "-D", self.folder / "public.crt", self.image / "etc/ssl/certs/ca-certificates.crt")
        shutil.copy(Path(machines.__file__).with_name("load.py"), self.image)

    def host(self, name):
        if name not in self.hosts:
            root = self.folder / name
            run("cp", "-a", self.image, root)
            run("mknod", "--mode=666", f"{root}.fuse", "c", 10, 229)
            (root / "etc/hostname").write_text(name)
            run("ip", "netns", "add", name)
            run("ip", "link", "add", name, "up", "master", "lan", "type", "veth", "peer", "eth0", "netns", name)
            script = f"link set lo up\nlink set eth0 up\naddress add 192.0.2.{10 + len(self.hosts)}/24 dev eth0\n"
            run("ip", "-n", name, "-batch", "-", input=f"{script}route add default via {STORE}\n")
            self.hosts[name] = Container(root)
            self.boot(name)
        return self.hosts[name]

    def boot(self, name):
        self.hosts[name].boot(f"--network-namespace-path=/run/netns/{name}")

    def kill(self, name):
        os.kill(self.hosts[name].pid, 9)
        self.hosts[name].process.wait()

    def give_keys(self, host, file):
        self.mc("admin", "user", "add", "store", file, "password")
        self.mc("admin", "policy", "attach", "store", "readwrite", "--user", file)
        example = "".join(re.findall(r"(?m)^    ((?:aws_|#).*\n)", MANUAL)).replace("s3.example.com", f"{STORE}:9000")
        (host.root / file).write_text(example.replace("YOUR-KEY", file).replace("YOUR-SECRET", "password"))

    def type_in(self, name, line):
        host = self.host(name)
        for file in re.findall(r"--keys (\S+)", line):
            self.give_keys(host, file)
        output = host.sh(f"unset GLOBALFS_CONFIG; {line}", input=self.token)
        self.token = output if " token " in line else self.token
        return output

    def follow(self, title, options=""):
        commands = re.findall(r"(?m)^([\w-]+)# (.*)", MANUAL.split(f"## {title}\n")[1].split("\n## ")[0])
        assert re.search(rf"\[{title}\]\S+ \| {len(commands)} \|", MANUAL)
        for name, line in commands:
            self.type_in(name, f"{line} {options}".rstrip())


@pytest.fixture
def network(tmp_path):
    network = Network(tmp_path)
    network.start_store()
    network.make_image()
    yield network
    for name in [name for name, host in network.hosts.items() if host.process.poll() is None]:
        network.kill(name)
    network.store.kill()


@pytest.mark.timeout(1800)
def test_writer_sees_no_error_and_the_recovery_file_brings_all_back(network):
    for hidden in ["/home/bucket", "/tmp/bucket"]:
        said = network.type_in("us-1", f"! globalfs setup --region us --bucket {hidden} 2>&1")
        assert "the unit globalfs-node@us-1 cannot use the bucket" in said

    network.follow("One server and a mount")
    app = network.host("app")
    app.sh("cp -r /usr/share/doc/globalfs /mnt/globalfs/kept; mkdir /mnt/globalfs/load")
    digest = app.sh(DIGEST)

    with app.loaded("/mnt/globalfs/load"):
        network.follow("Three servers")
        network.follow("A second region")
        network.kill("us-1")
        network.follow("A dead server")
        network.follow("New keys for a bucket")
        network.mc("admin", "user", "remove", "store", "us.keys")
        network.kill("us-3")
        network.boot("us-3")
        time.sleep(5)

    server = network.host("eu-2")
    saved = server.sh("cat /var/lib/globalfs/recovery")
    server.sh("globalfs data status --wait")
    server.sh("globalfs backup verify --recovery /dev/stdin", input=saved)
    eventually("health", lambda: "If a server dies: work continues" in server.sh("globalfs doctor || true"))

    for name in network.hosts.keys() - {"app", "us-1"}:
        network.kill(name)
    (network.host("new").root / "recovery").write_text(saved)
    network.follow("All servers lost", "--yes")
    network.type_in("new", "globalfs token client")
    network.type_in("app", "globalfs join --mount /mnt/new/../globalfs")
    assert app.sh(DIGEST) == digest
