"""Steps of the people and programs that use the volume."""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .cluster import GATEWAY_BUCKETS
from .life import AREAS, EXPORTS, Life, area_of, read_tree, step
from .machines import Machine
from .model import Tree, below, holds_secrets, overwritten
from .services import Mount


@contextmanager
def opened(path: Path, flags: int = os.O_RDWR) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o666)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def fsync(path: Path) -> None:
    with opened(path, os.O_RDONLY) as descriptor:
        os.fsync(descriptor)


def write_all(descriptor: int, data: bytes, offset: int) -> None:
    while data:
        taken = os.pwrite(descriptor, data, offset)
        data, offset = data[taken:], offset + taken


def write(life: Life, mount: Mount, path: str, data: bytes, offset: int = 0) -> None:
    life.site.note(f"{mount.name}: write {len(data)} bytes at {offset} of {path}, and fsync")
    mount.local(path).parent.mkdir(parents=True, exist_ok=True)
    with opened(mount.local(path), os.O_WRONLY | os.O_CREAT) as descriptor:
        write_all(descriptor, data, offset)
        os.fsync(descriptor)
    life.model.files[path] = overwritten(life.model.sure(path).get(path, b""), offset, data)


def create(life: Life, mount: Mount, area: str, count: int = 1) -> None:
    for _ in range(count):
        path = life.new_path(area)
        write(life, mount, path, life.content(path))


def remove(life: Life, mount: Mount, path: str) -> None:
    life.site.note(f"{mount.name}: rm -r {path}")
    local = mount.local(path)
    if local.is_dir():
        shutil.rmtree(local)
    else:
        local.unlink(missing_ok=True)
    mount.catch_up()
    life.model.replace(path, {})


def some_files(life: Life, area: str, count: int) -> list[tuple[str, bytes]]:
    files = list(life.model.sure(area).items())
    return life.random.sample(files, min(count, len(files)))


@step(3)
def create_files(life: Life) -> None:
    for area in life.random.sample(AREAS, 2):
        create(life, life.mount_for(area), area, life.random.randint(1, 3))


@step(3)
def edit_files(life: Life) -> None:
    area = life.random.choice(AREAS)
    mount = life.mount_for(area)
    for path, old in some_files(life, area, 4):
        how = life.random.choice(["rewrite", "rewrite", "patch", "append", "leave a hole", "truncate"])
        if how == "rewrite":
            write(life, mount, path, life.content(path, len(old)))
        elif how == "truncate":
            size = life.random.randint(0, len(old) + 1000)
            life.site.note(f"{mount.name}: truncate {path} to {size} bytes, and fsync")
            os.truncate(mount.local(path), size)
            fsync(mount.local(path))
            life.model.files[path] = old[:size].ljust(size, b"\0")
        else:
            offset = {"patch": life.random.randint(0, len(old)), "append": len(old)}.get(how, len(old) + 70_000)
            write(life, mount, path, life.content(path), offset)
    life.check_tree(area, life.mount_for(area))


@step(2)
def move_and_remove_files(life: Life) -> None:
    area = life.random.choice(AREAS)
    mount = life.mount_for()
    # No rename crosses the border of a subvolume, and all subvolumes here have quotas.
    plain = [one for one in AREAS if not life.has("quota", one) and not life.has("encryption", one)]
    for path, _ in some_files(life, area, 3):
        if life.random.random() < 0.4:
            remove(life, mount, path)
            continue
        target = life.new_path(life.random.choice(plain) if area in plain else area)
        if life.random.random() < 0.3:
            target = life.random.choice([target, *life.model.sure(area_of(target))])
        life.site.note(f"{mount.name}: mv {path} {target}, and fsync the directory")
        mount.local(target).parent.mkdir(exist_ok=True)
        try:
            mount.local(path).rename(mount.local(target))
        except OSError as error:
            if error.errno == errno.EXDEV and life.has_borders and area_of(target) != area:
                continue
            raise
        fsync(mount.local(target).parent)
        life.model.files[target] = life.model.files.pop(path)
    life.check_tree(area)


@step()
def build_and_clean(life: Life) -> None:
    """Many files that come and go."""
    area = life.random.choice(AREAS)
    mount, folder = life.mount_for(area), f"{area}/{life.cluster.fresh('build')}"
    life.site.note(f"{mount.name}: write 100 small files with an extended attribute into {folder}")
    mount.local(folder).mkdir()
    for number in range(100):
        mount.local(f"{folder}/{number}").write_bytes(life.content(folder, 50))
        os.setxattr(mount.local(f"{folder}/{number}"), "user.origin", b"build")
    mount.catch_up()
    remove(life, mount, folder)


@step(2)
def use_the_gateway(life: Life) -> None:
    assert life.cluster.gateway
    s3, bucket = life.cluster.gateway.s3, life.random.choice(["vault", "work"])
    area = GATEWAY_BUCKETS[bucket]
    for path in [life.new_path(area), *(path for path, _ in some_files(life, area, 2))]:
        where, data = {"Bucket": bucket, "Key": path.removeprefix(f"{area}/")}, life.content(path)
        how = life.random.choice(["PUT", "PUT", "multipart upload", "DELETE"])
        life.site.note(f"gateway: {how} {path}")
        if how == "DELETE":
            s3.delete_object(**where)
            life.model.replace(path, {})
            continue
        if how == "PUT":
            s3.put_object(**where, Body=data)
        else:
            upload = {**where, "UploadId": s3.create_multipart_upload(**where)["UploadId"]}
            part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=data)["ETag"]}
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        life.model.files[path] = data
    for path, data in some_files(life, area, 2):
        life.site.note(f"gateway: GET {path}")
        got = s3.get_object(Bucket=bucket, Key=path.removeprefix(f"{area}/"))["Body"].read()
        life.compare("an object", {path: data}, {path: got})


@contextmanager
def copier(life: Life) -> Iterator[Machine]:
    life.cluster.await_replicas()
    region = life.random.choice(life.cluster.regions())
    machine = life.cluster.install(Machine, "copier", region, f"client.{region}")
    yield machine
    machine.destroy()


@step()
def copy_in(life: Life) -> None:
    target = f"{life.random.choice(AREAS)}/b"
    tree = {f"/{life.cluster.fresh('file')}": life.content(target) for _ in range(3)}
    deletes = life.random.random() < 0.5
    with copier(life) as machine:
        (machine.folder / "source").mkdir()
        for name, data in tree.items():
            (machine.folder / f"source{name}").write_bytes(data)
        machine.run("copy", "source", f"globalfs:{target}", "--region", machine.region, *["--delete"] * deletes)
    life.model.replace(target, {**({} if deletes else below(life.model.files, target)), **tree})
    life.check_tree(target)


@step()
def copy_out(life: Life) -> None:
    """Copies one state of an area after another to the same place: a local directory, or a bucket of the gateway."""
    gateway, area = life.cluster.gateway, life.random.choice(AREAS)
    assert gateway
    states: list[tuple[str, Tree]] = [(f"/.snapshots/{name}", tree) for name, tree in life.model.snapshots.items()]
    states = [(top, tree) for top, tree in [*states, ("", life.model.files)] if below(tree, area)]
    is_local = life.has("encryption", area) or life.random.random() < 0.3
    with copier(life) as machine:
        for top, tree in life.random.sample(states, min(2, len(states))):
            source, options = f"globalfs:{top}{area}", ["--region", machine.region, "--delete"]
            if is_local:
                machine.run("copy", source, "target", *options)
                life.compare("a copied file", below(tree, area), read_tree(machine.folder / "target", ""))
            elif not holds_secrets(below(tree, area)):
                options += ["--endpoint", gateway.endpoint, "--bucket-region", "us-east-1"]
                machine.run("copy", source, "s3://exports/latest", *options, variables=gateway.credentials)
                life.model.replace(f"{EXPORTS}/latest", below(tree, area))
                life.check_tree(EXPORTS)


@step(0.5)
def warm_up_and_compact(life: Life) -> None:
    area = life.random.choice(AREAS)
    mount = life.mount_for()
    mount.run("warmup", mount.local(area))
    # A file in a journal is left as it is, with the code 6.
    life.operator.run("compact", area, codes=(0, 6))
    life.check_tree(area)
