"""A sample of the table of promises on real processes. It shows that they agree with sim/cluster, which has all cells.

A cell passes if its promise has held, or if its end was reported beforehand.
"""

from .bench import Bench
from .cell import Cell


def test_sample(sites):
    cells = [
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
        Cell("sync", "python, mv into it"),
        Cell("copies", "copy"),
    ]
    failures = Bench(sites(), cells).play()
    assert not failures, "\n".join(failures)
