"""Servers and driver from the Helm chart. `./x kubernetes` runs these tests, in their order."""

import json
import os
import re
import shlex
from base64 import b64decode
from contextlib import contextmanager

import pytest
from kubernetes import (
    KEYS,
    OURS,
    PROGRAMS,
    REPOSITORY,
    STEADY,
    Kubernetes,
    await_progress,
    worker,
)
from machines import eventually, run

MANUAL = (REPOSITORY / "docs/kubernetes.md").read_text()
UPGRADE = "helm upgrade -n globalfs globalfs packaging/kubernetes --reuse-values"
EXTRAS = {
    "imagePullSecrets": [{"name": "registry"}],
    "env": [{"name": "TZ", "value": "UTC"}],
    "serviceAccountAnnotations": {"example.com/role": "storage"},
    "podLabels": {"example.com/use": "true"},
}


class Site(Kubernetes):
    def __init__(self, root):
        super().__init__(root)
        (root / "packaging").symlink_to(REPOSITORY / "packaging")
        for region in ["us", "eu"]:
            self.write(f"{region}.keys", KEYS)

        # All servers share one small machine.
        servers = {"topologyKey": "", "tolerations": [{"key": "gpu"}], "resources": {"requests": {"cpu": "100m"}}}
        self.write("values.json", {"servers": servers} | EXTRAS)
        for number in range(14):
            # Such volumes ignore fsGroup.
            disk = {"path": f"/var/lib/disks/{number}"}
            run("install", "--directory", "--mode=777", disk["path"])
            spec = {"hostPath": disk, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "100Gi"}}
            self.create("PersistentVolume", f"disk-{number}", **spec)

    def shell(self, line, code=0):
        variables = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "KUBECONFIG": "kubeconfig", "HOME": str(self.root)}
        line = line.replace("registry.example.com", "localhost")
        if line.startswith("helm install"):
            region = re.search(r"region=(\w+)", line)[1]
            line += f" --values values.json --set-literal bucket={shlex.quote(self.bucket(region))}"
        return run("sh", "-ec", line, cwd=self.root, env=variables, code=code)

    def follow(self, title):
        section = MANUAL.split(f"# {title}\n")[1].split("\n#")[0].replace("\\\n", "")
        assert [self.shell(line) for line in re.findall(r"(?m)^\$ (.*)", section)]

    def follow_advice(self, output, word):
        self.shell(re.search(rf"(kubectl|helm) [^`\n]*{word}[^`\n]*", output)[0])

    def scale(self, count):
        revision = json.loads(self.shell("helm history -n globalfs globalfs -o json").stdout)[-1]["revision"]
        return self.shell(f"{UPGRADE} --set servers.count={count},confirm={revision + 1}").stdout

    def await_servers(self, namespace=OURS):
        command = [namespace, "rollout", "status", "statefulset/globalfs", "--timeout=20s"]
        eventually("the servers", lambda: self.accepts(*command), 500)

    def globalfs(self, *words):
        return self.kubectl(OURS, "exec", "globalfs-1", "--", "globalfs", *words)

    def published(self, entry):
        return b64decode(self.kubectl(OURS, "get", "secret/globalfs-token", f"-ojsonpath={{.data.{entry}}}")).decode()

    def voters(self):
        groups = json.loads(self.globalfs("group", "list", "--json"))["groups"]
        return {one["name"]: {row["node"] for row in one["members"] if row["role"] == "voter"} for one in groups}

    @contextmanager
    def writer(self):
        with self.pod("work", f"rm -f numbers; {STEADY}") as sh:
            await_progress(sh)
            yield
            await_progress(sh)

            numbers = sh("sha256sum --check --quiet sum; cat numbers").split()
            assert numbers == [str(number + 1) for number in range(len(numbers))]
            assert self.restarts("work") == 0


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    yield site
    print(site.kubectl("get", "pods,events", "--all-namespaces"), f"The logs are in {site.root}.")


def test_three_servers_come_up_and_a_pod_writes(site):
    site.follow("Installing")
    site.await_servers()
    site.await_driver()
    assert site.voters() == {group: {"us-1", "us-2", "us-3"} for group in ["global", "us"]}

    site.claim("work", "1Gi")
    with site.pod("work") as sh:
        sh("dd if=/dev/urandom of=file bs=1M count=12 conv=fsync; sha256sum file >sum")
        assert "1.0G" in sh("df -h .")


def test_every_pod_has_the_labels(site):
    pods = json.loads(site.kubectl(OURS, "get", "pods", "-l", "example.com/use=true", "-ojson"))["items"]
    assert len(pods) == 5


def test_every_pod_has_the_pull_secrets_the_environment_and_the_role(site):
    pods = [pod["spec"] for pod in json.loads(site.kubectl(OURS, "get", "pods", "-ojson"))["items"]]
    assert len(pods) == 5
    for pod in pods:
        assert pod["imagePullSecrets"] == EXTRAS["imagePullSecrets"]
        assert EXTRAS["env"][0] in pod["containers"][0]["env"]
        assert "example.com/role" in site.kubectl(OURS, "get", "serviceaccount", pod["serviceAccountName"], "-ojson")


def test_first_server_is_replaced_after_the_loss_of_its_volume(site):
    with site.writer():
        site.follow("A lost server")
        site.await_state("pod/globalfs-0", "create", OURS)
        site.await_servers()
    assert site.voters() == {group: {"us-2", "us-3", "us-4"} for group in ["global", "us"]}


def test_no_write_fails_during_an_upgrade(site):
    before = worker()
    site.kubectl(OURS, "delete", "secret/globalfs-setup")
    with site.writer():
        site.follow("Upgrades and failures")
        site.await_servers()
        site.await_driver()

    images = site.kubectl(OURS, "get", "pods", "-l", "app=globalfs-server", "-o", "jsonpath={..containers[*].image}")
    assert set(images.split()) == {"localhost/globalfs:2"}
    assert worker() != before


def test_rollback_and_changes_of_scale_keep_the_quorum(site):
    with site.writer():
        site.scale(4)
        site.await_servers()

        refusal = site.shell("helm rollback -n globalfs globalfs", code=1).stderr
        assert site.kubectl(OURS, "get", "statefulset/globalfs", "-ojsonpath={.spec.replicas}") == "4"
        site.follow_advice(refusal, "rollback")

        site.globalfs("node", "drain", "us-5")
        site.globalfs("node", "remove", "us-5")
        assert "pvc/data-globalfs-3" in site.scale(3)
        site.await_state("pod/globalfs-3", "delete", OURS)

        site.follow_advice(site.scale(4), "delete")
        site.await_servers()
    assert "us-6" in site.globalfs("token", "list")


def test_size_changes_without_a_restart(site):
    pods = [OURS, "get", "pods", "-l", "app=globalfs-server", "-ojsonpath={.items[*].metadata.uid}"]
    before = site.kubectl(*pods)
    assert "--cascade=orphan" in site.shell(f"{UPGRADE} --set servers.size=100Gi", code=1).stderr

    site.kubectl(OURS, "delete", "statefulset/globalfs", "--cascade=orphan")
    assert "servers.count was 4" in site.shell(f"{UPGRADE} --set servers.count=1", code=1).stderr
    site.shell(UPGRADE)
    site.await_servers()

    site.follow("More, fewer or larger servers")
    site.await_servers()
    site.shell(f"{UPGRADE} --set servers.size=102400Mi")
    site.shell("helm rollback -n globalfs globalfs")
    assert site.kubectl(*pods) == before


def test_recovery_file_brings_the_volume_back(site):
    site.follow("Operating")
    site.follow("All servers lost")
    site.await_servers()
    site.await_driver()
    with site.writer():
        assert [len(voters) for voters in site.voters().values()] == [3, 3]


def test_reinstallation_without_the_first_volume_restores_nothing(site):
    """The recovery file is still there, and the other servers are late."""
    site.write("used.json", site.shell("helm get values -n globalfs globalfs -o json").stdout)
    eventually("a token with all servers", lambda: site.published("edition").count("us-") == 3)
    clients = site.globalfs("token", "list").count("kubernetes")
    site.shell("helm uninstall -n globalfs globalfs --cascade foreground --wait")
    site.kubectl(OURS, "delete", "pvc/data-globalfs-0")
    site.shell(f"{UPGRADE} --install --values used.json --set servers.count=1")
    eventually("a refusal", lambda: "no server answers" in site.kubectl(OURS, "get", "pods", "-o", "json"), 120)

    assert "0 of 1 servers" in site.shell(f"{UPGRADE} --set servers.count=3", code=1).stderr
    site.shell(f"{UPGRADE} --set servers.count=3,confirm=2")
    site.await_servers()
    site.await_driver()
    with site.writer():
        assert [len(voters) for voters in site.voters().values()] == [3, 3]
    assert site.globalfs("token", "list").count("kubernetes") == clients


@pytest.mark.parametrize(
    ("value", "word"), [("servers.count=1", "drain"), ("servers.count=three", "integer"), ("setupOption=x", "allowed")]
)
def test_upgrade_with_a_harmful_value_is_refused(site, value, word):
    assert word in site.shell(f"{UPGRADE} --set {value}", code=1).stderr


def test_second_installation_joins_as_a_region(site):
    """It begins with a typo, and runs under the strictest Pod Security."""
    advised = re.search(r"{ runAsNonRoot.*", (REPOSITORY / "packaging/kubernetes/values.yaml").read_text())[0]
    site.write("restricted.yaml", f"servers: {{ podSecurityContext: {advised} }}")
    site.write("token", site.globalfs("token", "server"))
    site.shell("kubectl create namespace eu")
    site.shell("kubectl label namespace eu pod-security.kubernetes.io/enforce=restricted")
    site.shell("kubectl -n eu create secret generic globalfs-setup --from-file keys=eu.keys --from-file token")
    values = "image=localhost/globalfs:1,region=eu,servers.count=1,driver.enabled=false,setupOptions={--tpyo}"
    with site.writer():
        site.shell(f"helm install -n eu globalfs packaging/kubernetes --set {values} --values restricted.yaml")
        eventually("a refusal", lambda: "'--tpyo'" in site.kubectl("--namespace=eu", "get", "pods", "-ojson"), 120)
        site.shell("helm upgrade -n eu globalfs packaging/kubernetes --reuse-values --set-json setupOptions=[]")
        site.await_servers("--namespace=eu")

    assert site.voters()["eu"] == {"eu-1"}
    site.globalfs("data", "status", "--wait")
    assert any(site.root.glob("s3/data/eu/blobs/*"))


def test_driver_alone_uses_servers_elsewhere(site):
    site.shell(f"{UPGRADE} --set driver.enabled=false")
    site.kubectl(OURS, "wait", "--for=delete", "pods", "--selector=app!=globalfs-server", "--timeout=120s")
    join = "globalfs token client | globalfs join --dir /tmp/machine >&2 && tar -cz -C /tmp/machine ."
    site.shell(f"kubectl -n globalfs exec globalfs-0 -- sh -c '{join}' >machine.tgz")

    site.shell("kubectl create namespace driver")
    site.shell("kubectl -n driver create secret generic globalfs --from-file machine.tgz")
    values = "image=localhost/globalfs:1,region=us,servers.count=0,driver.shareCache=true"
    site.shell(f"helm install -n driver globalfs packaging/kubernetes --set {values}")
    with site.pod("work") as sh:
        sh("sha256sum --check sum; cp file copy; sync copy")

    [mount] = json.loads(site.shell("kubectl -n globalfs exec globalfs-0 -- globalfs cache list --json").stdout)["mounts"]
    assert mount["address"].endswith(":4600") and mount["usage"]["blobs"] > 0
