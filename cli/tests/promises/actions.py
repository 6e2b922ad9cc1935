"""The columns of the table. The words before a name's comma are its command, if it is one."""

import os
import shutil
import subprocess
import sys

from lifetime.failures import eventually

ON_TREES = {}
ON_CLUSTERS = {}

# A name stands for its subcommands too.
WITHOUT_CELLS = {
    "it changes no tree, replica or bucket": [
        "status", "top", "profile", "debug", "explain", "info", "watch", "clock", "sync", "trash", "man",
        "completion", "version", "bench", "wan", "warmup", "cache", "umount", "reload", "identity", "tenant", "join",
        "key", "history", "snapshot", "gateway key", "place list", "place advise", "data list", "data status",
        "group list", "region list", "region risk", "subvolume list", "backup status", "upgrade status", "node set",
        "token",
    ],
    "it only adds": [
        "node add", "region add", "region follow", "group add-learner", "place apply", "replicate", "data scrub",
    ],
    "every cluster of the table runs it": [
        "init", "node", "group create", "subvolume create", "backup on", "backup verify",
    ],
    "it ends the protection that it names, and no other": ["quota set", "backup off"],
    "it refuses while anything needs its subject": ["node remove", "region remove", "group delete"],
    "it follows a disaster: see ./x lifetime": [
        "backup restore", "region failover", "region return", "group recover", "group rebuild", "group skip", "fsck",
    ],
    "it runs other commands of the table": ["up", "csi", "group promote"],
    "its planner weakens no group: see sim/src/layout.rs": ["setup", "group auto"],
    "it needs an older release: see test_doctor.py": ["upgrade finish"],
}  # fmt: skip


def on_trees(name):
    return lambda action: ON_TREES.setdefault(name, action)


def on_clusters(name):
    return lambda action: ON_CLUSTERS.setdefault(name, action)


def command(name, line):
    return lambda cell: cell.run(name.partition(",")[0], *line.format(cell=cell).split())


for name, line in {
    "place set": "{cell.target} --group us",
    "place set, without a move": "{cell.target} --group us --no-move",
    "place set, to survive": "{cell.target} --survive eu,ap,us",
    "place auto": "{cell.target}",
    "data set": "{cell.target} --regions us",
    "data set, none": "{cell.target} --none",
    "data set, remove": "{cell.target} --remove eu",
    "data set, add": "{cell.target} --add ap",
    "compact": "{cell.target}",
    "clone": "{cell.source} {cell.target}/cloned",
    "clone, a file": "{cell.source}/tree/child/foreign {cell.target}/cloned",
    "clone, over it": "{cell.counterpart} {cell.target} --replace",
    "restore": "{cell.target} --from before --replace",
    "subvolume delete": "{cell.target} --recursive",
    "subvolume rekey": "{cell.target}",
    "quota repair": "{cell.target}",
}.items():
    ON_TREES[name] = command(name, line)

for name, line in {
    "data set, on the root": "/ --none",
    "data trim": "",
    "group remove-learner": "us eu-1",
    "group remove-voter": "us-eu-ap ap-1",
    "group move": "us-eu-ap --to us",
    "group replace": "us us-1 ap-1",
    "node drain": "eu-1 --shrink",
    "region set, to share a bucket": "eu --bucket-of us",
}.items():
    ON_CLUSTERS[name] = command(name, line)


def shell(cell, *words):
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    cell.is_refused = done.returncode != 0
    return not cell.is_refused


@on_trees("restore, after rm -r")
def remove_and_restore(cell):
    shell(cell, "rm", "-r", cell.local(cell.target))
    cell.run("restore", cell.target, "--from", "before", "--replace")
    # Without the tree there is no promise that an interruption could break.
    cell.steps = 0


@on_trees("mount, mv into it")
def move_in(cell):
    shell(cell, "mv", cell.local(cell.source), cell.local(cell.target))


@on_trees("mount, mv of a file through a journal")
def move_in_by_journal(cell):
    journal = cell.bench.journal
    journal.catch_up()
    cell.write(f"{cell.source}/draft", journal)
    shell(cell, "mv", journal.local(f"{cell.source}/draft"), journal.local(cell.target))
    journal.catch_up()


@on_trees("mount, ln into it")
def link_in(cell):
    shell(cell, "ln", cell.local(f"{cell.source}/tree/child/foreign"), cell.local(cell.target))


@on_trees("mount, mv below a region")
def move_away(cell):
    new = f"/us/moved-{cell.name}"
    if shell(cell, "mv", cell.local(cell.target), cell.local(new)) and cell.place != "child":
        cell.tree = new + cell.tree.removeprefix(cell.target)
    # What has left an encrypted tree is plain.
    cell.secrets.clear()


@on_trees("gateway, delete and put")
def empty_by_s3(cell):
    for key in (f"{cell.child}/old", f"{cell.target}/"):
        cell.bench.s3.delete_object(Bucket="all", Key=key[1:])
    cell.bench.s3.put_object(Bucket="all", Key=f"{cell.child[1:]}/next", Body=cell.content())


@on_trees("gateway, copy")
def copy_by_s3(cell):
    source = f"all{cell.source}/tree/child/foreign"
    cell.bench.s3.copy_object(Bucket="all", Key=f"{cell.target[1:]}/copied", CopySource=source)


@on_trees("gateway, multipart")
def upload_in_parts(cell):
    s3 = cell.bench.s3
    upload = {"Bucket": "all", "Key": f"{cell.target[1:]}/parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    content = os.urandom(9000)
    tag = s3.upload_part(**upload, PartNumber=1, Body=content)["ETag"]
    if cell.kind in ("sync", "survive") and cell.place != "parent":
        assert content in cell.bench.stored("eu", "ap"), "an acknowledged part has one copy"
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": tag}]})


@on_trees("copy")
def mirror(cell):
    cell.run("copy", f"globalfs:{cell.counterpart}", f"globalfs:{cell.target}", "--delete", "--region", "us")


@on_trees("python, mv into it")
def move_by_python(cell):
    program = "import fsspec, sys; fsspec.filesystem('globalfs', config=sys.argv[1], region='us').mv(*sys.argv[2:])"
    paths = [f"{cell.source}/tree/child/foreign", f"{cell.target}/moved"]
    shell(cell, sys.executable, "-c", program, cell.bench.mount.folder / "cluster.toml", *paths)


@on_clusters("group add-voter")
def unbalance(cell):
    cell.run("group add-voter", "us-eu-ap", cell.bench.cluster.add_node("us"))


@on_clusters("region set")
def change_bucket(cell):
    cluster = cell.bench.cluster
    folder, settings = cluster.new_bucket()
    cell.run("region set", "eu", "--bucket", settings)
    if folder.name in cluster.operator.run("region list").stdout:
        cluster.buckets["eu"] = folder


@on_clusters("nobody, while a bucket is replaced")
def replace_bucket(cell):
    cluster = cell.bench.cluster
    cluster.lose_bucket("eu")
    cluster.buckets["eu"].mkdir(exist_ok=True)
    with cluster.visit("eu"):
        pass


@on_clusters("doctor, after a bucket was emptied")
def empty_bucket(cell):
    shutil.rmtree(cell.bench.cluster.buckets["eu"] / "blobs")
    cell.bench.operator.run("doctor", codes=(5,))


@on_clusters("purge")
def purge(cell):
    """Neither a live writer nor a killed one leaves what it has never committed."""
    bench = cell.bench
    bench.operator.run("snapshot delete", "/", "before")
    secrets = [os.urandom(4 << 20) for _ in range(2)]
    tree = next(one.tree for one in bench.cells if one.kind == "sync")
    for secret, mount in zip(
        secrets, [bench.mount, bench.cluster.new_mount("doomed", "us", "cache_size=0")], strict=True
    ):
        descriptor = os.open(mount.local(f"{tree}/secret"), os.O_WRONLY | os.O_CREAT)
        os.write(descriptor, secret + b".")
        eventually("the upload's copy", lambda secret=secret: secret in bench.stored("eu"))
        if mount is bench.mount:
            os.ftruncate(descriptor, 0)
        else:
            mount.kill()
        os.closerange(descriptor, descriptor + 1)
    bench.mount.local(f"{tree}/secret").unlink()

    assert "--discard-uploads" in bench.operator.run("purge", codes=(6,)).stderr
    assert secrets[1] in bench.stored("us"), "a writer that is only paused needs its uploads"
    bench.operator.run("purge", "--discard-uploads")
    assert not set(secrets) & bench.stored("us", "eu", "ap"), "purge has left a secret"
