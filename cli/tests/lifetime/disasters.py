"""The loss of all nodes, in several ways, and the restore by the steps of docs/backup.md."""

import json
import re
import subprocess
import time
from pathlib import Path

from .enrolled import EnrolledCluster
from .failures import PATIENCE, Ended, Failure, Rule, within
from .faults import work_without
from .life import AREAS, Life, step
from .machines import ANY_CODE, Done, Machine
from .model import Doubt
from .services import Node
from .topology import keep_three_regions
from .upkeep import check_everything
from .work import write

# What the backup may lose, in seconds.
BOUND = 10


def verify_saved_keys(life: Life) -> Done:
    cluster = life.cluster
    if isinstance(cluster, EnrolledCluster):
        (cluster.operator.folder / "saved").write_bytes(cluster.saved_keys[-1])
        return cluster.operator.run("backup verify", "--recovery", "saved", "--json", codes=(0, 3, 5))

    if life.random.random() < 0.3:
        old, cluster.operator = cluster.operator, Machine(life.site, "operator")
        cluster.operator.receive(old, "cluster.toml")
        (cluster.operator.folder / "tls").rmdir()
        old.destroy()
    operator = cluster.operator
    # `verify` is the manual's test of a saved key file, so the first one that passes is good enough.
    for keys in cluster.saved_keys:
        (operator.folder / "saved.keys").write_bytes(keys)
        verified = operator.run("backup verify", "--keys", "saved.keys", "--json", codes=(0, 3, 5))
        if verified.returncode == 0:
            break
    return verified


def restore(life: Life, *, expects_losses: bool = False) -> None:
    """The faults are such that all acknowledged files can come back, even where the restore has a loss to name."""
    cluster = life.cluster
    verified = verify_saved_keys(life)
    operator = cluster.operator
    if not verified.stdout:
        raise Failure(Rule.KEPT, "`backup verify` cannot read the backup", verified.stderr)
    losses = json.loads(verified.stdout)["losses"]
    if losses and not expects_losses:
        life.report(Failure(Rule.KEPT, "`backup verify` names a loss that no fault explains", str(losses)[:1500]))
    options = ["--accept-loss"] * bool(losses)
    if isinstance(cluster, EnrolledCluster):
        first = cluster.restore(*options)
        for region in sorted(cluster.buckets.keys() - {first.region})[:2]:
            cluster.add_node(region)
    else:
        done = operator.run("backup restore", "--keys", "saved.keys", "--yes", *options, codes=ANY_CODE)
        if done.returncode:
            kind = f"`backup verify` exits with {verified.returncode}, and `backup restore` with {done.returncode}"
            raise Failure(Rule.FORETOLD, kind, done.stderr)
        cluster.found_nodes()
    named = set(re.findall(r"\w+", " ".join(losses)))
    life.model.snapshots = {name: tree for name, tree in life.model.snapshots.items() if name not in named}
    life.image = []
    failures = len(life.failures)
    life.check_all(Rule.KEPT if verified.returncode else Rule.FORETOLD)
    if len(life.failures) > failures:
        raise Ended
    keep_three_regions(life)
    life.serve()
    check_everything(life)


def lose_machines(life: Life) -> None:
    if isinstance(life.cluster, EnrolledCluster):
        # The buckets may have changed since.
        life.cluster.save_keys()
    machines = life.cluster.machines()
    for machine in reversed(machines):
        machine.kill()
    for machine in machines:
        life.cluster.destroy(machine)


@step(2)
def lose_all_nodes(life: Life) -> None:
    life.cluster.await_backup()
    mount = life.mount_for()
    for area in life.random.sample(AREAS, 2):
        path = f"{area}/{life.cluster.fresh('file')}"
        write(life, mount, path, data := life.content(path))
        life.model.files[path] = Doubt(None, data)
    lose_machines(life)
    restore(life)


def segments(life: Life, group: int) -> set[str]:
    return {path.name for bucket in life.cluster.buckets.values() for path in bucket.glob(f"meta/{group}/*/*.log")}


@step(is_slow=True)
def lose_all_nodes_during_an_outage(life: Life) -> None:
    life.cluster.await_backup()
    groups = {group["name"]: group["id"] for group in life.operator.ask("group list")["groups"]}
    stalled = work_without(life, life.random.choice(life.cluster.regions()))
    before = {number: segments(life, number) for name, number in groups.items() if name not in stalled}
    time.sleep(2 * BOUND)
    # `backup status` stands still, so only the buckets show that an overloaded machine has kept the bound.
    within(PATIENCE, lambda: all(len(segments(life, number) - old) >= 2 for number, old in before.items()))
    lose_machines(life)
    restore(life, expects_losses=bool(stalled))


@step(is_slow=True, lowers=("policy",))
def lose_all_nodes_and_a_bucket(life: Life) -> None:
    region = life.random.choice(sorted(life.cluster.buckets))
    life.operator.run("data set", "/", "--add", ",".join(life.cluster.regions()))
    life.await_copies()
    life.operator.insist("region risk", region)
    life.cluster.await_backup()
    life.cluster.await_backup()
    lose_machines(life)
    life.cluster.lose_bucket(region)
    life.cluster.buckets[region].mkdir()
    restore(life, expects_losses=True)


def copy_disk(source: Path, target: Path) -> None:
    subprocess.run(["cp", "-a", "--sparse=always", "--no-target-directory", source, target], check=True)


@step(0)
def take_a_disk_image(life: Life) -> None:
    nodes = life.cluster.nodes.values()
    for node in nodes:
        node.stop()
    life.image = [Node(life.site, node.name, node.region) for node in nodes]
    for node, copy in zip(nodes, life.image):
        copy_disk(node.folder, copy.folder)
        node.boot()
    for node in nodes:
        node.ready()
    life.cluster.await_replicas()


@step(is_slow=True)
def lose_all_nodes_and_start_an_old_image(life: Life) -> None:
    """The operator notices the mistake only after a while."""
    life.cluster.await_backup()
    lose_machines(life)
    life.age_blobs()
    for node in life.image:
        node.boot()
    # They may refuse.
    if any([node.has_started() for node in life.image]):  # noqa: C419
        time.sleep(30)
        life.operator.run("backup status", "--deadline", "5s", codes=ANY_CODE)
    for node in life.image:
        node.destroy()
    restore(life, expects_losses=bool(life.image))
