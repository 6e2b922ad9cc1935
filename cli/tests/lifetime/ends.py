"""The first day of a cluster, and its last."""

from .cluster import TEAM, TENANT
from .failures import PATIENCE, Failure, Rule, within
from .history import FIRST_SNAPSHOT, delete_snapshots, is_subvolume, take_a_snapshot
from .life import AREAS, EXPORTS, QUOTA, Life, files_with, step
from .model import PLAIN
from .work import create, remove, write

# For a group's own rows, and those of files that have moved out. Each client may leave one more.
ROWS_PER_GROUP = 40
# The directories of the first snapshot.
PAST_ROWS_MAX = 40


@step(0)
def set_up(life: Life) -> None:
    life.cluster.found()
    operator = life.operator
    operator.run("data set", "/", "--regions", ",".join(life.random.sample(life.cluster.regions(), 2)))
    # With the default of a day, nothing would leave the window during a life.
    operator.run("history on", "/", "--window", "1m")
    operator.run("snapshot create", "/", FIRST_SNAPSHOT)
    life.model.snapshots[FIRST_SNAPSHOT] = {}
    operator.run("subvolume create", "/eu/vault", "--bytes", QUOTA, "--encrypt", "--key-saved")
    operator.run("subvolume create", TEAM, "--bytes", QUOTA, *life.random.choice([[], ["--encrypt"]]))
    operator.run("tenant create", TENANT, "--write", TEAM)
    with life.cluster.visit("eu") as mount:
        for area in [*AREAS, EXPORTS]:
            mount.local(area).mkdir(exist_ok=True)
        operator.run("data set", "/eu/orders", "--regions", "eu,us", "--sync", 1)
        life.check_protections(())
        write(life, mount, "/us/work/first", life.content("/us/work", 50_000))
    if not files_with(PLAIN, life.site.root / "buckets"):
        raise Failure(Rule.WORKS, "the search for marked bytes finds not even those of a plain file")
    life.serve()
    for area in AREAS:
        create(life, life.mount_for(area), area, 3)
    take_a_snapshot(life)


def delete_everything(life: Life, *, but: str = "") -> None:
    life.check_all()
    life.cluster.dismiss("tenant")
    life.operator.run("tenant delete", TENANT)
    for area in [*AREAS, EXPORTS]:
        if is_subvolume(life, area):
            life.operator.run("subvolume delete", area, "--recursive")
        else:
            remove(life, life.mount_for(), area)
    delete_snapshots(life, but=but)
    life.protections = {}
    life.age_blobs()


def await_room(life: Life, seconds: float) -> None:
    left: dict[str, str] = {}

    def is_empty() -> bool:
        left.clear()
        past = sum(group["rows"] for group in life.operator.ask("history status", "/")["groups"])
        if blobs := life.cluster.blobs():
            left["blobs"] = f"{len(blobs)}, such as {blobs[0]}"
        if past > PAST_ROWS_MAX:
            left["past rows"] = str(past)
        if not left:
            rows = [group["rows"] for group in life.operator.ask("fsck", "--online")["groups"]]
            if sum(rows) > len(rows) * (ROWS_PER_GROUP + len(life.site.machines)):
                left["rows"] = f"by group: {rows}"
        return not left

    within(seconds, is_empty)
    for what, details in left.items():
        life.report(Failure(Rule.FREED, f"{what} are left", details))


@step(0, is_slow=True)
def delete_everything_and_wait(life: Life) -> None:
    """History and the backup stay on, and perhaps the snapshot of the empty volume."""
    delete_everything(life, but=life.random.choice(["", FIRST_SNAPSHOT]))
    life.operator.run("history on", "/", "--window", "1m")
    await_room(life, 60 + PATIENCE)


@step(0)
def delete_everything_and_switch_off(life: Life) -> None:
    delete_everything(life)
    life.cluster.switch_history_off()
    await_room(life, PATIENCE)
    life.operator.run("purge", "--discard-uploads")
