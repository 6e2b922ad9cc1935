"""The actions of the sample. The words before a name's comma are its command, if it is one."""

import os
import subprocess
import sys

ON_TREES = {}


def on_trees(name):
    return lambda action: ON_TREES.setdefault(name, action)


def command(name, line):
    return lambda cell: cell.run(name.partition(",")[0], *line.format(cell=cell).split())


for name, line in {
    "place set": "{cell.target} --group us",
    "data set": "{cell.target} --regions us",
    "data set, none": "{cell.target} --none",
    "data set, add": "{cell.target} --add ap",
    "clone, a file": "{cell.source}/tree/child/foreign {cell.target}/cloned",
    "clone, over it": "{cell.counterpart} {cell.target} --replace",
    "restore": "{cell.target} --from before --replace",
}.items():
    ON_TREES[name] = command(name, line)


def shell(cell, *words):
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    cell.is_refused = done.returncode != 0
    return not cell.is_refused


@on_trees("restore, after rm -r")
def remove_and_restore(cell):
    shell(cell, "rm", "-r", cell.local(cell.target))
    cell.run("restore", cell.target, "--from", "before", "--replace")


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
