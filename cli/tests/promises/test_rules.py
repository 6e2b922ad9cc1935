"""A group's policy changes while the directory of a rule of `place auto` is being renamed."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from .test_doctor import fill


@pytest.mark.parametrize("tree", ["/ap", "/us"])
def test_renamed_rule_does_not_disturb_a_change_of_policy(cluster, tree):
    mount = fill(cluster, "/us/rule-0", files=0)
    run = cluster.operator.run
    run("place auto", "/us/rule-0")
    done = threading.Event()

    def rename():
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            mount.local(f"/us/rule-{number}").rename(mount.local(f"/us/rule-{number + 1}"))

    with ThreadPoolExecutor() as pool:
        renames = pool.submit(rename)
        try:
            for _ in range(10):
                assert "eu" in run("data set", tree, "--add", "eu").stdout
        finally:
            done.set()
        renames.result()

    [ruled] = mount.local("/us").glob("rule-*")
    assert ("eu (/us)" in run("info", f"/us/{ruled.name}").stdout) == (tree == "/us")
