"""Routine changes of policies, keys, certificates, tenants and services."""

import time

from .cluster import TEAM, TENANT
from .failures import PATIENCE, Failure, Rule, within
from .life import AREAS, Life, step
from .work import create


@step(2, lowers=("policy",))
def change_a_policy(life: Life) -> None:
    path = life.random.choice(["/", "/", *AREAS])
    regions = life.random.sample(life.cluster.regions(), life.random.choice([1, 2, 2, 3]))
    sync = ["--sync", 1] if path != "/" and len(regions) > 1 else []
    life.operator.run("data set", path, "--regions", ",".join(regions), *sync)
    life.operator.run("data log-first", "anywhere" if len(regions) > 1 else "within-policy", codes=(0, 6))


@step()
def scrub_and_trim(life: Life) -> None:
    life.await_copies()
    life.operator.run("data scrub", "--content", codes=(0, 5))
    life.operator.run("data trim", codes=(0, 5))
    life.operator.run("fsck", "--online", "--repair", "--yes", codes=(0, 5))
    life.operator.run("quota repair", "/")
    life.check_all()


@step()
def check_everything(life: Life) -> None:
    life.check_all()
    life.await_copies()

    def is_swept() -> bool:
        buckets = life.operator.ask("fsck", "--online", codes=(0, 5, 6))["buckets"]
        return not any(bucket["unreferenced"] for bucket in buckets)

    # A stray that has just come of age, or whose group was away, stays until the sweep's next pass.
    within(PATIENCE, is_swept)
    done = life.operator.run("fsck", "--online", codes=(0, 5, 6))
    if done.returncode:
        life.report(Failure(Rule.FORETOLD, "`data status --wait` passes, and `fsck` objects", done.stdout[-1000:]))
        life.operator.run("data scrub", codes=(0, 5))
    # The backup may be behind for a moment.
    life.operator.insist("backup verify")


@step(1.5)
def rotate_the_keys(life: Life) -> None:
    area = life.random.choice([area for area in AREAS if life.has("encryption", area)] or [""])
    life.operator.run("key add")
    life.cluster.save_keys()
    life.cluster.distribute_keys()
    life.operator.insist("key activate", "--key-saved")
    if area:
        if life.random.random() < 0.5:
            life.operator.run("subvolume rekey", area)
        # Running mounts may use the old key for another 30 s.
        with life.cluster.visit(life.random.choice(life.cluster.regions())) as mount:
            create(life, mount, area, 2)


def distribute_certificates(life: Life) -> None:
    for machine in life.cluster.machines():
        if machine.certificate:
            life.cluster.send_certificates(machine)
    # They are read within a second, and nothing shows when.
    time.sleep(3)


@step(0.5, is_by_hand=True)
def renew_a_certificate(life: Life) -> None:
    member = life.random.choice([machine.certificate for machine in life.cluster.machines() if machine.certificate])
    life.operator.run("identity renew", member)
    distribute_certificates(life)
    life.operator.run("identity revoke", member, "--replaced")
    life.cluster.await_replicas()


@step(0.5, is_slow=True, is_by_hand=True)
def replace_the_authority(life: Life) -> None:
    life.cluster.dismiss("tenant")
    life.operator.run("identity authority new")
    distribute_certificates(life)
    life.operator.run("identity renew", "--all")
    distribute_certificates(life)
    life.operator.run("identity authority drop")
    distribute_certificates(life)
    life.cluster.await_replicas()
    life.serve()


@step(0.7)
def change_the_tenant(life: Life) -> None:
    life.cluster.dismiss("tenant")
    if life.random.random() < 0.5:
        life.operator.insist("tenant revoke", TENANT, "--all")
    else:
        life.operator.run("tenant delete", TENANT)
        life.operator.run("tenant create", TENANT, "--write", TEAM)
    life.serve()


@step(0.7)
def replace_the_cache_and_the_gateway(life: Life) -> None:
    cache, gateway = life.cluster.cache, life.cluster.gateway
    assert cache and gateway
    life.cluster.dismiss("tenant")
    life.operator.run("cache remove", cache.name)
    for key in life.operator.ask("gateway key list", "--keys", "gateway.keys")["keys"]:
        life.operator.run("gateway key remove", key["name"], "--keys", "gateway.keys")
    for machine in [cache, gateway]:
        machine.stop()
        life.cluster.destroy(machine)
    life.serve()


@step()
def upgrade(life: Life) -> None:
    """To the same program."""
    for node in life.cluster.nodes.values():
        node.stop()
        node.boot()
        node.ready()
    life.cluster.await_replicas()
    for mount in life.cluster.mounts.values():
        mount.insist("reload", mount.point)
    life.operator.insist("upgrade status")
    life.operator.insist("upgrade finish")


@step(0.5)
def move_the_mounts(life: Life) -> None:
    life.cluster.dismiss("call", "fsync")
    life.serve()


@step(0.5)
def begin_the_backup_anew(life: Life) -> None:
    life.operator.run("backup off", "--yes")
    life.operator.run("backup on", "--key-saved")
    # The nodes of an earlier image know nothing of this backup.
    life.image = []
