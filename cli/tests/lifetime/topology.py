"""Steps that change groups, nodes, regions and buckets."""

import errno

from .failures import PATIENCE, Failure, Rule, within
from .life import AREAS, Life, step
from .machines import ANY_CODE
from .work import create


@step(1.5)
def place_an_area(life: Life) -> None:
    if life.random.random() < 0.4:
        group = life.cluster.fresh("group")
        life.operator.run("group create", group, "--on", life.random.choice(sorted(life.cluster.nodes)))
    else:
        group = life.random.choice(sorted(life.cluster.groups()))
    area = life.random.choice(AREAS)
    life.operator.run("place set", area, "--group", group)
    life.check_tree(area)


@step(0.7, is_slow=True)
def place_an_area_automatically(life: Life) -> None:
    """It is refused if no group has all its voters in one region any more."""
    options = life.random.choice([("--depth", "1"), ("--depth", "2"), ("--off",)])
    life.operator.run("place auto", life.random.choice(AREAS), *options, codes=ANY_CODE)


@step(0.7, is_slow=True)
def follow_the_advice(life: Life) -> None:
    for move in life.operator.ask("place advise")["moves"]:
        if move["path"] in AREAS:
            life.operator.run("place set", move["path"], "--group", move["to"])
            life.check_tree(move["path"])


@step(is_slow=True)
def move_a_group(life: Life) -> None:
    group = life.random.choice(sorted(set(life.cluster.groups()) - {"global"}))
    life.operator.run("group move", group, "--to", life.random.choice(life.cluster.regions()), "--yes")
    life.operator.insist("place apply")
    life.check_tree("")


@step(is_slow=True)
def let_a_tree_outlive_its_region(life: Life) -> None:
    top, regions = life.random.choice(["/ap", "/eu"]), life.random.sample(life.cluster.regions(), 3)
    life.has_borders = True
    life.operator.run("place set", top, "--survive", ",".join(regions))
    life.check_tree(top)


@step(0.5, lowers=("policy",))
def create_and_delete_a_group(life: Life) -> None:
    """Tries the earlier ones too, which may refuse because they have files or history."""
    new = life.cluster.fresh("group")
    life.operator.run("group create", new, "--on", life.random.choice(sorted(life.cluster.nodes)))
    for group in life.cluster.groups():
        if group.startswith("group"):
            life.operator.run("group delete", group, codes=ANY_CODE)


@step(1.5)
def change_the_members(life: Life) -> None:
    voters, learners = life.cluster.members("voter"), life.cluster.members("learner")
    group = life.random.choice(sorted(voters.keys() - {"global"}))
    others = sorted(life.cluster.nodes.keys() - voters[group])
    old = life.random.choice(voters[group])
    if not others:
        life.operator.run("group remove-voter", group, old)
    elif (new := life.random.choice(others)) in learners[group] and life.random.random() < 0.5:
        life.operator.run("group remove-learner", group, new)
        life.operator.run("group add-learner", group, new)
        life.operator.run("group promote", group, new)
        life.operator.run("group remove-voter", group, old)
    elif life.random.random() < 0.5:
        life.operator.run("group replace", group, old, new)
    else:
        life.operator.run("group add-voter", group, new)
    life.operator.insist("place apply")


@step(1.5)
def replace_a_node(life: Life) -> None:
    old = life.cluster.nodes[life.random.choice(sorted(life.cluster.nodes))]
    life.operator.run("node drain", old.name, "--to", life.cluster.add_node(old.region))
    life.operator.insist("node remove", old.name)
    life.cluster.destroy(old)
    life.operator.insist("place apply")
    # A machine's cluster.toml must list a node that still exists.
    for machine in life.cluster.machines():
        if machine.certificate:
            machine.receive(life.operator, "cluster.toml")
    life.cluster.dismiss("tenant")
    life.serve()


@step(1.5, is_slow=True)
def change_a_bucket(life: Life) -> None:
    region = life.random.choice(sorted(life.cluster.buckets))
    folder, settings = life.cluster.new_bucket()
    life.operator.run("region set", region, "--bucket", settings)
    life.cluster.buckets[region] = folder
    with life.cluster.visit(region) as mount:
        create(life, mount, life.random.choice(AREAS), 2)


def add_region(life: Life, *, has_node: bool) -> str:
    region, (folder, settings) = life.cluster.fresh("region"), life.cluster.new_bucket()
    life.operator.run("region add", region, "--bucket", settings, "--follow" if has_node else "--no-follow")
    life.cluster.buckets[region] = folder
    if has_node:
        life.cluster.add_node(region)
        life.operator.run("region follow", region)
    with life.cluster.visit(region) as mount:
        create(life, mount, life.random.choice(AREAS), 2)
    return region


@step()
def add_a_region(life: Life) -> None:
    if len(life.cluster.buckets) < 5:
        add_region(life, has_node=len(life.cluster.regions()) < 4 and life.random.random() < 0.5)


@step(0.5)
def try_a_mirror(life: Life) -> None:
    busy = {machine.region for machine in life.cluster.machines() if machine.name not in life.cluster.nodes}
    for region in sorted(life.cluster.buckets.keys() - busy)[:1]:
        life.operator.run("region set", region, "--access", "read")
        life.cluster.await_replicas()
        with life.cluster.visit(region) as mount:
            life.check_tree("", mount)
            try:
                create(life, mount, life.random.choice(AREAS))
                life.report(Failure(Rule.PROTECTED, "a mirror can write"))
            except OSError as error:
                if error.errno != errno.EROFS:
                    raise
        life.operator.run("region set", region, "--access", "write")
        life.cluster.await_replicas()


def remove_region(life: Life, region: str, seconds: float = PATIENCE) -> None:
    """It has no machines any more."""
    others = life.random.sample(life.cluster.regions(), 2)
    life.operator.run("data set", "/", "--add", ",".join(others), "--remove", region)
    for area in AREAS:
        life.operator.run("data set", area, "--add", ",".join(others), "--remove", region)
    life.await_copies()

    def is_removed() -> bool:
        done = life.operator.run("region remove", region, codes=ANY_CODE)
        # It lists the files and directories that have a policy of their own.
        for path in done.stdout.splitlines():
            if done.returncode and path.startswith("/"):
                life.operator.run("data set", path, "--remove", region, codes=ANY_CODE)
        return done.returncode == 0

    if not within(seconds, is_removed):
        life.operator.run("region remove", region)
    del life.cluster.buckets[region]


def keep_three_regions(life: Life) -> None:
    """With a voter of `global` in each, so that any one may fail."""
    if len(life.cluster.regions()) < 3:
        add_region(life, has_node=True)
    life.cluster.spread_global()
    life.operator.insist("place apply")


def evacuate(life: Life, region: str) -> None:
    """Takes all but the nodes out of a region."""
    for machine in life.cluster.machines():
        if machine.region == region and machine.name not in life.cluster.nodes:
            life.cluster.destroy(machine)


def forget_caches(life: Life, region: str) -> None:
    for cache in life.operator.ask("cache list", codes=ANY_CODE)["caches"]:
        if cache["region"] == region:
            life.operator.run("cache remove", cache["name"])


@step(is_slow=True, lowers=("policy",))
def close_a_region(life: Life) -> None:
    region = life.random.choice(sorted(life.cluster.buckets))
    life.cluster.dismiss(*life.cluster.mounts)
    evacuate(life, region)
    forget_caches(life, region)
    for node in life.cluster.nodes_in(region):
        life.operator.run("node drain", node.name, "--shrink")
        life.operator.insist("node remove", node.name)
        life.cluster.destroy(node)
    remove_region(life, region)
    keep_three_regions(life)
    life.serve()
    life.check_all()
