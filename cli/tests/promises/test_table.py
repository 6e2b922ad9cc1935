"""A cell passes if its promise has held, or if its end was reported beforehand."""

import os
from dataclasses import replace
from itertools import product

import pytest
from lifetime.commands import offered

from .actions import ON_CLUSTERS, ON_TREES, WITHOUT_CELLS
from .bench import Bench
from .cell import KINDS, PLACES, Cell

CELLS_PER_CLUSTER = 84


def whole_table(test):
    """These take hours, so only their single waits have limits."""
    return pytest.mark.long(pytest.mark.table(pytest.mark.timeout(0)(test)))


def play(sites, cells):
    clusters = -(-len(cells) // CELLS_PER_CLUSTER)
    failures = []
    for at in range(clusters):
        found = Bench(sites(), cells[at::clusters]).play()
        print(f"cluster {at + 1} of {clusters}: {len(found)} cells failed", *found, sep="\n", flush=True)
        failures += found

    print(f"{len(cells)} cells, {sum(cell.is_refused for cell in cells)} refused")
    assert not failures, "\n".join(failures)


def test_sample_knows_every_command():
    covered = {name.partition(",")[0] for name in [*ON_TREES, *ON_CLUSTERS]}
    excused = [name for names in WITHOUT_CELLS.values() for name in names]
    commands = offered(os.environ["GLOBALFS_BINARY"])
    # A name that is a command itself stands for no other.
    groups = tuple(f"{name} " for name in excused if name != "node")
    forgotten = {name for name in commands - covered - set(excused) if not name.startswith(groups)}
    assert not forgotten, "give these their cells in actions.py, or the reason why they need none"


def test_sample(sites):
    play(
        sites,
        [
            Cell("survive", "place set", "parent"),
            Cell("survive", "data set", "parent"),
            Cell("survive", "clone, a file"),
            Cell("survive", "restore", "parent"),
            Cell("survive", "restore, after rm -r"),
            Cell("survive", "mount, mv below a region", "parent"),
            Cell("survive", "data set, none", "child", step=2),
            Cell("sync", "gateway, delete and put"),
            Cell("sync", "gateway, multipart"),
            Cell("sync", "mount, mv into it"),
            Cell("sync", "mount, mv of a file through a journal", "child"),
            Cell("copies", "mount, ln into it"),
            Cell("copies", "data set, add", "parent", step=1),
            Cell("group", "place set"),
            Cell("group", "mount, mv into it", "child"),
            Cell("rule", "clone, over it"),
            Cell("encryption", "restore", "parent"),
            Cell("quota", "clone, over it"),
        ],
    )


@whole_table
@pytest.mark.parametrize("part", range(6))
def test_trees_whole(sites, part):
    actions = list(ON_TREES)[part::6]
    cells = [Cell(*cell) for cell in product(KINDS, actions, PLACES)]
    play(sites, cells)
    assert {cell.action for cell in cells if not cell.is_refused} == set(actions), "an action is always refused"


@whole_table
@pytest.mark.parametrize("action", [name for name in ON_TREES if not name.startswith(("mount", "gateway", "python"))])
def test_trees_interrupted(sites, action):
    whole = [Cell(kind, action, place) for kind, place in product(KINDS, PLACES)]
    play(sites, whole)
    play(sites, [replace(cell, step=step) for cell in whole if not cell.is_refused for step in range(1, cell.steps)])


@whole_table
@pytest.mark.parametrize("action", ON_CLUSTERS)
def test_clusters_whole(sites, action):
    play(sites, [Cell(kind, action) for kind in KINDS])


@whole_table
@pytest.mark.parametrize("action", ["data set, on the root", "group move", "group replace", "node drain", "region set"])
def test_clusters_interrupted(sites, action):
    whole = [Cell(kind, action) for kind in KINDS]
    play(sites, whole)
    for step in range(1, whole[0].steps):
        play(sites, [replace(cell, step=step) for cell in whole])
