"""Steps in which something fails, and the operator follows the manual."""

import json
import os
import subprocess
import time
from contextlib import suppress

from .failures import PATIENCE, Failure, Rule, eventually
from .history import FIRST_SNAPSHOT, delete_snapshots, take_a_snapshot
from .life import AREAS, QUOTA, Life, step
from .machines import ANY_CODE
from .model import Doubt, overwritten
from .services import Mount
from .topology import evacuate, forget_caches, keep_three_regions, remove_region
from .work import fsync, opened, remove, some_files, write, write_all


def disturbed_write(life: Life, mount: Mount, area: str, *, kills: bool) -> None:
    """Other things happen between a write and its fsync. Any call may fail, and then nothing is promised."""
    path, old = life.random.choice([(f"{area}/{life.cluster.fresh('file')}", None), *some_files(life, area, 2)])
    offset = life.random.choice([0, len(old or b"")])
    data, local = life.content(path, life.random.randint(100_000, 300_000)), mount.local(path)
    events = life.random.sample(["a child starts", "another program reads it", "reload"], life.random.randint(0, 2))
    events.insert(life.random.randint(0, len(events)), "crash" if kills else "nothing")
    ending = life.random.choice(["fsync", "fsync", "fsync by another descriptor", "globalfs sync"])
    life.site.note(f"{mount.name}: write {len(data)} bytes at {offset} of {path}; {'; '.join(events)}; {ending}")
    new = overwritten(old or b"", offset, data)
    life.model.files[path] = Doubt(old, new)
    with suppress(OSError), opened(local, os.O_WRONLY | os.O_CREAT) as descriptor:
        write_all(descriptor, data, offset)
        for event in events:
            if event == "crash":
                mount.kill_worker()
                eventually("a mount to answer after a crash", lambda: os.path.isdir(mount.local(area)))
            elif event == "reload":
                mount.run("reload", mount.point, codes=ANY_CODE)
            elif event == "a child starts":
                subprocess.run(["true"], check=True)
            elif event == "another program reads it":
                with suppress(OSError):
                    local.read_bytes()
        if ending == "fsync":
            os.fsync(descriptor)
        elif ending == "fsync by another descriptor":
            fsync(local)
        elif mount.run("sync", mount.point, codes=ANY_CODE).returncode:
            raise OSError
        life.site.note("    that has succeeded")
        life.model.files[path] = new
    mount.insist("sync", mount.point)


def take_the_errors(mount: Mount, area: str) -> None:
    """A loss is also reported to the next change, and by the next fsync of each directory concerned."""

    def can_change() -> bool:
        with suppress(OSError):
            os.utime(mount.local(area))
            for folder, _, _ in os.walk(mount.local(area)):
                fsync(mount.point / folder)
            return True
        return False

    eventually("a mount to take changes again", can_change)
    mount.insist("sync", mount.point)


@step(2)
def kill_a_worker(life: Life) -> None:
    for _ in range(2):
        area = life.random.choice(AREAS)
        mount = life.mount_for(area)
        disturbed_write(life, mount, area, kills=True)
        take_the_errors(mount, area)
        life.check_tree(area)


@step(2)
def fill_a_quota(life: Life) -> None:
    subvolume = life.random.choice(
        sorted(life.operator.ask("subvolume list", "/")["subvolumes"], key=lambda one: one["path"])
    )
    area = subvolume["path"]
    mount = life.mount_for(area)
    life.operator.run("quota set", area, "--bytes", f"{subvolume['bytes'] + life.random.randint(1, 150_000)}B")
    for _ in range(3):
        disturbed_write(life, mount, area, kills=False)
    life.operator.run("quota set", area, "--bytes", QUOTA)
    take_the_errors(mount, area)
    life.check_tree(area)


def work_without(life: Life, region: str) -> set[str]:
    """Kills a region's nodes, and works where that is still possible. Returns the groups that have stopped."""
    nodes = life.cluster.nodes_in(region)
    stalled = life.cluster.stalled_without(nodes)

    def goes_on(area: str) -> bool:
        homes = {life.operator.ask("info", path)["group"] for path in ["/", area.rpartition("/")[0], area]}
        return not homes & stalled and not life.has("policy", area, "sync")

    areas = [area for area in AREAS if goes_on(area)]
    life.cluster.await_replicas()
    with life.cluster.visit(life.random.choice([one for one in life.cluster.regions() if one != region])) as mount:
        for node in nodes:
            node.kill()
        for area in areas:
            path = f"{area}/{life.cluster.fresh('file')}"
            data = life.content(path)
            try:
                write(life, mount, path, data)
            except OSError as error:
                # The rest of a quota, or a region that a group's policy waits for, may be out of reach.
                life.site.note(f"    {error.strerror}")
                life.model.files[path] = Doubt(None, data)
        mount.kill()
    if "global" not in stalled:
        take_a_snapshot(life)
    return stalled


def bring_back(life: Life, region: str) -> None:
    for node in life.cluster.nodes_in(region):
        node.boot()
        node.ready()


@step(is_slow=True)
def stop_a_region(life: Life) -> None:
    """For longer than sessions last and blobs are kept."""
    region = life.random.choice(life.cluster.regions())
    work_without(life, region)
    life.age_blobs()
    time.sleep(20)
    bring_back(life, region)
    life.cluster.await_replicas()
    life.check_all()


@step(0.7)
def lose_a_disk(life: Life) -> None:
    old = life.cluster.nodes[life.random.choice(sorted(life.cluster.nodes))]
    life.cluster.await_replicas()
    stalled, groups = life.cluster.stalled_without([old]), life.cluster.groups()
    life.cluster.dismiss(*life.cluster.mounts)
    life.cluster.destroy(old)
    for group in sorted(stalled, key=lambda group: group != "global"):
        survivor = min(member["node"] for member in groups[group] if member["node"] != old.name)
        life.operator.insist("group recover", group, "--from", survivor, "--yes")
    life.cluster.replace_disk(old)
    life.operator.insist("place apply")
    life.cluster.await_replicas()
    keep_three_regions(life)
    restart_clients(life)
    life.check_all()


def restart_clients(life: Life) -> None:
    """They may have seen updates that a forced group has lost."""
    for machine in [*life.cluster.mounts.values(), *filter(None, [life.cluster.gateway])]:
        life.cluster.destroy(machine)
    life.serve()


def fail_over(life: Life, region: str) -> list[str]:
    """Returns the paths that are named as lost."""
    answers = []

    def is_done() -> bool:
        answers.append(life.operator.run("region failover", region, "--yes", "--json", codes=(0, 4, 6, 9)))
        return answers[-1].returncode in (0, 6)

    eventually("`region failover` to accept that the region is down", is_done)
    return list(json.loads(answers[-1].stdout)["risk"]["files"])


@step(0.7, is_slow=True)
def give_up_a_region_that_returns(life: Life) -> None:
    region = life.random.choice(life.cluster.regions())
    life.cluster.dismiss(*life.cluster.mounts)
    life.cluster.await_replicas()
    evacuate(life, region)
    for node in life.cluster.nodes_in(region):
        node.kill()
    # Its bucket still delivers, so all can be rescued.
    fail_over(life, region)
    bring_back(life, region)
    # The others had all that was acknowledged, so its last entries are only the nodes' own.
    life.operator.insist("region return", region, "--save", life.cluster.fresh("saved"), "--discard", "--yes")
    life.operator.run("data scrub", region, codes=(0, 5))
    keep_three_regions(life)
    life.cluster.await_replicas()
    restart_clients(life)
    life.check_all()


def remove_lost_node(life: Life, name: str) -> None:
    """The planner replaces it, except in groups whose members an earlier step has chosen."""
    removal = life.operator.run("node remove", name, "--lost", codes=(0, 9))
    if removal.returncode:
        life.operator.run("node drain", name, "--shrink")
        life.operator.run("node remove", name, "--lost")
    elif "group auto" in removal.stderr:
        life.operator.run("group auto")


@step(1.5, is_slow=True, lowers=("policy", "schedule", "window"))
def lose_a_region(life: Life) -> None:
    """With its bucket, and for good."""
    region = life.random.choice(sorted(life.cluster.buckets))
    if life.random.random() < 0.5:
        life.await_copies()
    last = {}
    with life.cluster.visit(region) as mount:
        for area in life.random.sample(AREAS, life.random.choice([0, 3])):
            path = last[area] = f"{area}/{life.cluster.fresh('file')}"
            write(life, mount, path, life.content(path))
    life.cluster.dismiss(*life.cluster.mounts)
    life.cluster.await_replicas()
    is_safe = life.operator.run("region risk", region, codes=(0, 5)).returncode == 0
    nodes = life.cluster.nodes_in(region)
    evacuate(life, region)
    for node in nodes:
        life.cluster.destroy(node)
    life.cluster.lose_bucket(region)

    lost = [path for path in fail_over(life, region) if path in life.model.files]
    if is_safe and lost:
        life.report(Failure(Rule.FORETOLD, "`region risk` passes, and the failover loses files", "\n".join(lost)))
    if synced := [path for area, path in last.items() if path in lost and life.has("policy", area, "sync")]:
        life.report(Failure(Rule.KEPT, "a failover loses a file with --sync", "\n".join(synced)))
    for node in nodes:
        remove_lost_node(life, node.name)
    forget_caches(life, region)
    with life.cluster.visit(life.random.choice(life.cluster.regions())) as mount:
        for path in lost:
            remove(life, mount, path)
    failures = len(life.failures)
    life.check_all(Rule.FORETOLD if is_safe else Rule.KEPT, may_lack_past=not is_safe)
    if not is_safe or len(life.failures) > failures:
        # The past needs the region too, until it is deleted or has expired.
        delete_snapshots(life, but=FIRST_SNAPSHOT)
        life.operator.run("history on", "/", "--window", "1m")
    remove_region(life, region, 60 + PATIENCE)
    keep_three_regions(life)
    restart_clients(life)
