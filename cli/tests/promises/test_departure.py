"""A node leaves while it has its region's only replica of a group."""

import pytest


@pytest.mark.parametrize("command", ["node drain", "node remove"])
def test_departure_leaves_its_region_a_replica_at_every_moment(cluster, command):
    run = cluster.operator.run
    successor = cluster.add_node("eu")
    for group, voters in cluster.members("voter").items():
        if "eu-1" in voters:
            run("group replace", group, "eu-1", successor)
    run("data set", "/us", "--regions", "us,eu", "--sync", "2")
    assert "eu-1" in cluster.members("learner")["us"]

    # The judge is asked right before each removal, and objects if eu would then lack the log.
    assert "eu has no replica" not in run(command, "eu-1").stderr

    learners = cluster.members("learner")["us"]
    assert successor in learners
    assert "eu-1" not in learners
