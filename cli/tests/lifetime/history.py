"""Steps with snapshots, clones and undoing."""

import time

from .cluster import TEAM, TENANT
from .life import AREAS, QUOTA, Life, area_of, step
from .machines import ANY_CODE
from .model import Tree, below
from .work import create, remove, write

# Of the volume before anybody has worked in it.
FIRST_SNAPSHOT = "empty"


def is_subvolume(life: Life, area: str) -> bool:
    return any(one["path"] == area for one in life.operator.ask("subvolume list", "/")["subvolumes"])


def delete_snapshots(life: Life, *, but: str = "") -> None:
    """Also those that commands and the schedule have taken."""
    life.operator.run("snapshot schedule", "/", "--off")
    for snapshot in life.operator.ask("snapshot list", "/")["snapshots"]:
        if snapshot["name"] != but:
            life.operator.run("snapshot delete", "/", snapshot["name"])
            life.model.snapshots.pop(snapshot["name"], None)


def welcome_tenant(life: Life) -> None:
    """After its subvolume has become another one. Whether its right has stayed is checked before this."""
    life.check_protections(())
    if not life.has("right", TEAM, TENANT):
        if not is_subvolume(life, TEAM):
            life.operator.run("clone", TEAM, TEAM, "--subvolume", "--replace")
            life.operator.run("quota set", TEAM, "--bytes", QUOTA)
        life.operator.run("tenant set", TENANT, "--write", TEAM)
    life.cluster.destroy(life.cluster.mounts["tenant"])
    life.serve()


@step(3)
def take_a_snapshot(life: Life) -> None:
    name = life.cluster.fresh("snapshot")
    life.operator.run("snapshot create", "/", name)
    life.model.snapshots[name] = dict(life.model.files)


@step(0.7)
def delete_a_snapshot(life: Life) -> None:
    if names := sorted(life.model.snapshots.keys() - {FIRST_SNAPSHOT}):
        name = life.random.choice(names)
        life.operator.run("snapshot delete", "/", name)
        del life.model.snapshots[name]


@step()
def change_the_retention(life: Life) -> None:
    """Each command names only some of the settings."""
    for _ in range(3):
        path = life.random.choice(["/", *AREAS])
        if life.random.random() < 0.5:
            window = life.random.choice([[], ["--window", "30d"], ["--window", "30d"]])
            life.operator.run("history on", path, *window)
        else:
            life.operator.run("snapshot schedule", path, "--keep", life.random.choice(["hourly=24", "daily=30"]))
        life.check_protections(())
        life.site.said = ""


def replace(life: Life, target: str, tree: Tree, code: int) -> None:
    """A refusal must have changed nothing."""
    if code == 0:
        life.model.replace(target, tree)
    life.check_tree(area_of(target))
    if target == TEAM:
        welcome_tenant(life)


@step(3)
def roll_back(life: Life) -> None:
    area = life.random.choice(AREAS)
    if names := [name for name, tree in life.model.snapshots.items() if below(tree, area)]:
        name = life.random.choice(names)
        past = life.model.snapshots[name]
        part = area + life.random.choice(list(below(past, area)))
        target = life.random.choice([area, area, area, part.rpartition("/")[0], part])
        done = life.operator.run("restore", target, "--from", name, "--replace", codes=ANY_CODE)
        replace(life, target, below(past, target), done.returncode)


@step(1.5)
def clone_a_tree(life: Life) -> None:
    area = life.random.choice(AREAS)
    source, target = f"{area}/a", f"{life.random.choice([area, life.random.choice(AREAS)])}/b"
    if below(life.model.files, source):
        done = life.operator.run("clone", source, target, "--replace", codes=ANY_CODE)
        replace(life, target, below(life.model.files, source), done.returncode)


@step()
def delete_and_undo(life: Life) -> None:
    area = life.random.choice(AREAS)
    tree = below(life.model.files, area)
    # Times have whole seconds.
    time.sleep(2)
    then = time.strftime("%FT%TZ", time.gmtime())
    time.sleep(1)
    if is_subvolume(life, area):
        life.operator.run("subvolume delete", area, "--recursive")
    else:
        remove(life, life.mount_for(), area)
    life.operator.run("restore", area, "--at", then)
    replace(life, area, tree, 0)


@step()
def encrypt_an_area(life: Life) -> None:
    """As docs/encryption.md says: by copying it into a new subvolume."""
    plain = [area for area in AREAS if not is_subvolume(life, area)]
    if len(plain) < 2:
        return
    area = life.random.choice(plain)
    files, new = life.model.sure(area), f"{area}-new"
    life.operator.run("subvolume create", new, "--encrypt", "--key-saved", "--bytes", QUOTA)
    mount = life.mount_for()
    for path, data in files.items():
        write(life, mount, new + path.removeprefix(area), data)
    remove(life, mount, area)
    life.site.note(f"{mount.name}: mv {new} {area}")
    mount.local(new).rename(mount.local(area))
    mount.catch_up()
    life.model.replace(area, below(life.model.files, new))
    life.model.replace(new, {})
    # The policy of the old directory has gone with it.
    life.check_protections(["policy"])
    create(life, mount, area)
