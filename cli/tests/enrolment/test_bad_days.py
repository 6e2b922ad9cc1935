"""Leaked tokens, stolen and dead servers, and commands that are refused or interrupted."""

import os
import shutil
import subprocess
import time

import pytest
from lifetime.enrolled import IN_PLACE
from lifetime.failures import eventually
from lifetime.machines import Machine
from lifetime.services import Mount, Node

from .common import grow, on_folder, read_anew, refusal, writer

pytestmark = pytest.mark.long


def names(cluster):
    return [machine["name"] for machine in cluster.operator.ask("token list")["machines"]]


def test_only_an_open_token_lets_a_machine_in(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    ask = cluster.operator.ask
    tokens = {
        "spent": ask("token client"),
        "revoked": ask("token client", "--uses", 9),
        "expired": ask("token client", "--valid", "1s"),
    }
    guest = cluster.blank(Machine)
    for _ in range(2):
        guest.run("join", "--dir", ".", "--name", "Guest.example.com", stdin=tokens["spent"]["token"])
    thief = cluster.blank(Machine)
    thief.run("join", "--dir", ".", "--name", "thief", stdin=tokens["revoked"]["token"])
    assert "on a server" in thief.run("token server", codes=(3,)).stderr

    listed = {"name": "thief", "kind": "client", "region": "us", "token": tokens["revoked"]["id"]}
    assert listed in ask("token list")["machines"]
    cluster.operator.run("token revoke", tokens["revoked"]["id"])
    cluster.operator.run("identity revoke", "thief")
    for end, token in tokens.items():
        assert f"the token is {end}" in refusal(cluster, 7, "join", "--dir", ".", token=token["token"])
    assert names(cluster) == ["us-1", "guest"]
    thief.run("status", codes=(4,))
    guest.run("status")


def test_stolen_server_opens_nothing_with_the_key_of_the_authority(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    assert "no quorum without us-1" in cluster.operator.run("node remove", "us-1", "--lost", codes=(9,)).stderr
    stolen, _ = grow(cluster, 2)
    [spare] = grow(cluster, 1)
    stolen.run("identity issue", "friend")
    assert "friend" in names(cluster)

    cluster.operator.run("node remove", stolen.name, "--lost")
    cluster.operator.run("identity revoke", "friend")
    eventually("the spare to vote", lambda: all(spare.name in some for some in cluster.members("voter").values()))
    stolen.kill()
    stolen.run("status", codes=(4,))

    # Without its enrolment the machine issues certificates as the operator of any other cluster does.
    (stolen.folder / "machine.json").unlink()
    stolen.run("identity renew", "--all")
    stolen.run("status", codes=(4,))
    assert "roster does not list" in spare.log.read_text() + cluster.nodes["us-1"].log.read_text()


def test_of_two_founders_one_wins_and_a_wiped_server_founds_nothing(cluster, store):
    options = ["--region", "us", *store.bucket("us")]
    rivals = [cluster.blank(Node) for _ in range(2)]
    for node in rivals:
        node.start("setup", *cluster.place(), *options)
    loser, winner = sorted(rivals, key=Node.has_started)
    assert loser.process.returncode == 9 and "`globalfs join` here" in loser.log.read_text()
    cluster.adopt(winner)
    loser.start("join", *cluster.place(), stdin=cluster.token())
    cluster.adopt(loser)
    grow(cluster, 1)

    with writer(cluster.new_mount("app", "us", "cache_size=0"), "/work") as written:
        same = [*IN_PLACE, "--address", winner.ready()["listen"]]
        winner.kill()
        winner.start("setup", *same, *options)
        winner.ready()
        winner.kill()
        shutil.rmtree(winner.folder / "us-1")
        winner.start("setup", *same, *options)
        assert not winner.has_started()

        cluster.destroy(winner)
        assert "belongs to a cluster" in refusal(cluster, 9, "setup", *same, *options)
        assert "--replaces us-1" in refusal(cluster, 9, "join", *same, token=cluster.token())
        wiped = cluster.blank(Node)
        wiped.start("join", *same, stdin=cluster.token("--replaces", "us-1"))
        assert cluster.adopt(wiped).name == "us-4"
    read_anew(cluster, "us", written)


def test_spare_takes_over_and_the_old_server_returns_as_a_spare(cluster):
    first = cluster.set_up("us", *on_folder(cluster, "us"), replace="10s")
    stale = cluster.install(Mount, "stale", "us", "")
    grow(cluster, 2)
    first.kill()
    grow(cluster, 1)
    successors = {group: ["us-2", "us-3", "us-4"] for group in ["global", "us"]}
    eventually("the spare to vote", lambda: cluster.members("voter") == successors)

    # Every server that this client knows is gone.
    stale.run("status", codes=(4,))
    stale.run("join", "--dir", ".", stdin=cluster.operator.run("token client").stdout)
    stale.boot()

    with writer(stale, "/work") as written:
        first.boot()
        cluster.operator.insist("status")
        assert cluster.members("voter") == successors
        cluster.destroy(cluster.nodes["us-2"])
        eventually("its return to vote", lambda: all("us-1" in some for some in cluster.members("voter").values()))
    read_anew(cluster, "us", written)


def test_without_a_quorum_nothing_changes_and_machines_still_start(cluster, store):
    first = cluster.set_up("us", *store.bucket("old"))
    [second] = grow(cluster, 1)
    with cluster.visit("us") as mount, writer(mount, "/work") as written:
        pass
    token = cluster.token()
    cluster.await_replicas()
    first.kill()

    second.kill()
    second.start("join", *IN_PLACE)
    second.ready()
    refusal(cluster, 4, "join", *cluster.place(), token=token)
    second.run("region set", "us", "--keys", store.keys("new"), codes=(4,))
    assert "old" in (second.folder / "keys/us.0").read_text()

    for group in ["global", "us"]:
        second.insist("group recover", group, "--from", second.name, "--yes")
    cluster.replace_disk(first)
    cluster.join(token)
    assert cluster.members("voter")["global"] == ["us-2", "us-3", "us-4"]
    read_anew(cluster, "us", written)


def test_refusal_names_its_cause_and_spends_nothing(cluster, store):
    options = ["--region", "us", *store.bucket("us")]
    assert "--keys FILE" in refusal(cluster, 2, "setup", *cluster.place(), *options[:-2])
    store.valid.clear()
    assert "InvalidAccessKeyId" in refusal(cluster, 3, "setup", *cluster.place(), *options)
    store.keys("us")
    store.clock_error = 100
    assert "clock differs" in refusal(cluster, 3, "setup", *cluster.place(), *options)
    store.clock_error = 0

    taken = cluster.set_up(*options[1:]).ready()["listen"]
    token = cluster.token()
    for code, words, wrong in [
        (9, "cannot listen", ["--listen", taken]),
        (3, "cannot reach this machine", ["--listen", cluster.site.address()]),
        (2, "a new one needs --bucket", ["--region", "eu"]),
        (9, "leave out --bucket", ["--region", "us", *store.bucket("other")]),
    ]:
        assert words in refusal(cluster, code, "join", *cluster.place(), *wrong, token=token)
    assert "damaged" in refusal(cluster, 2, "join", *cluster.place(), token=token[:-9])
    assert cluster.join(token).name == "us-2"


def test_commands_that_are_killed_again_and_again_finish(cluster):
    for command, region in [("setup", "us"), ("join", "eu")]:
        node = cluster.blank(Node)
        token = cluster.token() if cluster.nodes else ""
        options = [*cluster.place(), "--region", region, *on_folder(cluster, region)]
        for pattern in ["lock", "draft.toml", "machine.json", "accepting", "starting", "cluster.toml", "stamp"]:
            node.start(command, *options, stdin=token)
            while node.is_running() and not any({pattern, "stamp"} & set(files) for _, _, files in os.walk(node.folder)):
                time.sleep(0.001)
            assert node.is_running(), node.log.read_text()
            node.kill()
        node.start(command, *options, stdin=token)
        cluster.adopt(node)

    assert names(cluster) == ["eu-1", "us-1"]
    assert all(group["regions"] == ["us", "eu"] for group in cluster.operator.ask("data list")["groups"])
    cluster.operator.insist("doctor")


def test_certificates_renew_themselves(cluster):
    server = cluster.set_up("us", *on_folder(cluster, "us"))
    mount = cluster.new_mount("app", "us", "cache_size=0")
    certificates = [*server.folder.glob("tls/*.*.crt"), *mount.folder.glob("tls/*.*.crt")]
    authority = ["-CA", server.folder / "tls/ca.crt", "-CAkey", server.folder / "tls/ca.key"]

    def lasts(file):
        return not subprocess.run(["openssl", "x509", "-in", file, "-checkend", "999999"], check=False).returncode

    for file in certificates:
        short = file.with_suffix(".short")
        copy = ["-copy_extensions", "copy"]
        key = file.with_suffix(".key")
        request = subprocess.check_output(["openssl", "x509", "-x509toreq", "-in", file, "-key", key, *copy])
        subprocess.check_output(["openssl", "x509", "-req", *copy, *authority, "-days", "1", "-out", short], input=request)
        assert not lasts(short)
    with writer(mount, "/work"):
        for file in certificates:
            file.with_suffix(".short").replace(file)
        eventually("new certificates", lambda: all(map(lasts, certificates)))
        # Whatever the clock says during a renewal.
        assert b" 2020 GMT" in subprocess.check_output(["openssl", "x509", "-in", certificates[0], "-noout", "-startdate"])
        server.run("identity renew", "--all")
        time.sleep(2)
    cluster.operator.insist("status")


def test_server_still_gets_replicas_after_a_refused_drain(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    grow(cluster, 2)
    cluster.operator.run("node drain", "us-3", codes=(4,))

    cluster.operator.run("group create", "later", "--on", "us-1")
    cluster.operator.run("group auto", "later")
    eventually("us-3 to vote", lambda: "us-3" in cluster.members("voter")["later"])


def test_replacement_takes_the_place_only_of_a_dispensable_server_at_its_address(cluster):
    first = cluster.set_up("us", *on_folder(cluster, "us"))
    for _ in range(2):
        cluster.join(cluster.token(), "--replace")
    issued = cluster.operator.ask("token server")
    token, known = issued["token"], [node.folder / node.name / "topology" for node in cluster.nodes.values()]
    # That must happen before the quorum is gone.
    eventually("all to hear of the token", lambda: all(issued["id"].encode() in file.read_bytes() for file in known))
    same = [*IN_PLACE, "--replace", "--address", first.ready()["listen"]]
    assert "cannot reach" in refusal(cluster, 3, "join", *same, "--listen", cluster.site.address(), token=token)
    assert cluster.members("voter")["us"] == ["us-1", "us-2", "us-3"]

    cluster.destroy(first)
    cluster.nodes["us-2"].kill()
    refusal(cluster, 4, "join", *same, token=token)

    cluster.nodes["us-2"].boot()
    wiped = cluster.blank(Node)
    wiped.start("join", *same, stdin=token)
    cluster.adopt(wiped)
    assert cluster.members("voter")["us"] == ["us-2", "us-3", "us-4"]
    assert "was removed" in cluster.operator.run("node remove", "us-1", codes=(3,)).stderr


def test_server_that_has_moved_while_it_was_stopped_starts_at_its_new_address(cluster):
    cluster.set_up("us", *on_folder(cluster, "us"))
    [second] = grow(cluster, 1)
    old = second.ready()["listen"]
    second.kill()
    new = cluster.site.address()
    for other in [new, old[:-1]]:
        assert "node set" in second.run("join", *IN_PLACE, "--address", other, codes=(9,)).stderr

    cluster.operator.run("node set", "us-2", "--address", new, "--listen", new)
    second.start("join", *IN_PLACE, "--address", new)
    assert second.ready()["listen"] == new
    cluster.operator.insist("group list")


def test_node_set_without_a_quorum_leaves_the_file_as_it_is(cluster):
    server = cluster.set_up("us", *on_folder(cluster, "us"))
    address = server.ready()["listen"]
    server.kill()

    file = server.folder / "cluster.toml"
    before = file.read_text()
    server.run("node set", "us-1", "--address", address, "--listen", cluster.site.address(), codes=(4,))
    assert file.read_text() == before


def test_sole_server_moves_to_a_new_address(cluster):
    server = cluster.set_up("us", *on_folder(cluster, "us"))
    with cluster.visit("us") as mount, writer(mount, "/work") as written:
        pass
    server.kill()

    new = cluster.site.address()
    server.start("join", *IN_PLACE, "--address", new)
    assert server.ready()["listen"] == new
    eventually("the address to be published", lambda: new in (server.folder / "us-1/topology").read_text())
    read_anew(cluster, "us", written)


def move(cluster, server):
    new = cluster.site.address()
    server.start("join", *IN_PLACE, "--address", new)
    assert server.ready()["listen"] == new
    return new


def test_running_mount_follows_the_sole_server_to_an_announced_address(cluster):
    server = cluster.set_up("us", *on_folder(cluster, "us"))
    new = cluster.site.address()
    with cluster.visit("us") as mount:
        server.run("node set", "us-1", "--address", new, "--listen", new)
        eventually("the mount to learn the address", lambda: new in mount.log.read_text())

        server.kill()
        server.start("join", *IN_PLACE, "--address", new)
        assert server.ready()["listen"] == new
        mount.local("/after").write_text("x")


def test_other_region_follows_the_only_voter_to_its_new_address(cluster):
    server = cluster.set_up("us", *on_folder(cluster, "us"))
    [other] = grow(cluster, 1, "--region", "eu", *on_folder(cluster, "eu"))
    first = server.ready()["listen"]
    server.kill()
    new = move(cluster, server)
    eventually("the other region to learn", lambda: f'"address":"{new}"' in (other.folder / "eu-1/topology").read_text())

    other.kill()
    server.kill()
    server.start("join", *IN_PLACE, "--address", first)
    server.ready()
    other.boot()
    eventually("the way back", lambda: f'"address":"{first}"' in (other.folder / "eu-1/topology").read_text())


def test_all_servers_get_a_new_address(cluster):
    servers = [cluster.set_up("us", *on_folder(cluster, "us")), *grow(cluster, 1), *grow(cluster, 1)]
    eventually("three voters", lambda: len(cluster.members("voter")["global"]) == 3)
    old = [server.ready()["listen"] for server in servers]
    for server in servers:
        server.kill()
    new = [move(cluster, server) for server in servers]

    file = servers[-1].folder / "cluster.toml"
    file.write_text(file.read_text().replace(old[0], new[0]).replace(old[1], new[1]))
    topologies = [server.folder / server.name / "topology" for server in servers]
    eventually("all to learn", lambda: all(address in one.read_text() for address in new for one in topologies), 150)
    with cluster.visit("us") as mount, writer(mount, "/work") as written:
        pass
    read_anew(cluster, "us", written)


def test_status_and_doctor_tell_of_a_disk_that_is_nearly_full(cluster):
    node = cluster.blank(Node)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "disk", node.folder], check=True)
    try:
        node.start("setup", *cluster.place(), "--region", "us", *on_folder(cluster, "us"))
        cluster.adopt(node)
        assert "nearly full" not in node.run("status", codes=(0, 5)).stdout

        disk = os.statvfs(node.folder)
        with (node.folder / "ballast").open("wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, disk.f_bavail * disk.f_frsize - (40 << 20))
        # The exit code of `doctor` is about promises.
        for command, code in [("status", 5), ("doctor", 0)]:
            done = node.run(command, codes=(code,))
            assert "the disk of node us-1 is nearly full" in " ".join((done.stdout + done.stderr).split())
    finally:
        subprocess.run(["umount", "--lazy", node.folder], check=True)
