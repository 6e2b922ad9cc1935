#!/usr/bin/env python3
"""Measures the S3 gateway beside those of JuiceFS and SeaweedFS, `globalfs copy` beside `juicefs sync`, and Python.

GlobalFS and JuiceFS keep their blobs on an S3 server with 20 ms and 100 MB/s per request, and flush their metadata
before each reply. SeaweedFS writes to the local disk, and flushes nothing. Needs root, curl and s5cmd. Everything runs
in namespaces of its own, and is gone afterwards.
"""

import argparse
import json
import os
import shutil
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import protection
import s3_options
from figures import Figures, compare, expect, long_run, peak_mib, timed
from processes import run, start, wait_for
from s3_systems import ACCESS_KEY, MIB, SECRET_KEY, GlobalFS, JuiceFS

EXAMPLES = """examples:
  ./x peers gateways --juicefs ~/bin/juicefs --weed ~/bin/weed      about a quarter of an hour
  ./x peers gateways --only python --python .venv/bin/python --json"""

# JuiceFS serves its volume as one bucket of the volume's name.
BUCKET = "compared"
CAUSAL = "GlobalFS, causal"
PORTS = {"GlobalFS": 9010, CAUSAL: 9011, "JuiceFS": 9012, "SeaweedFS": 9013}
AT_ONCE = 64
READER = """
import sys, time, fsspec
with fsspec.open(sys.argv[1]) as file:
    began, size = time.monotonic(), 0
    while piece := file.read(1 << 20):
        size += len(piece)
    print(size / (time.monotonic() - began))
"""


def s5cmd(name: str, *arguments: object) -> str:
    return long_run("s5cmd", "--endpoint-url", f"http://127.0.0.1:{PORTS[name]}", "--numworkers", AT_ONCE, *arguments)


def curl(name: str, rest: str, *options: object) -> float:
    """Returns the seconds of one request."""
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"]
    signed += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    quiet = ["--fail", "--silent", "--show-error", "--output", os.devnull, "--write-out", "%{time_total}"]
    return float(long_run("curl", *signed, *quiet, *options, f"http://127.0.0.1:{PORTS[name]}/{BUCKET}{rest}"))


class Setup:
    """The servers, and the workloads on them. The clients' files are in memory."""

    def __init__(self, chosen: argparse.Namespace) -> None:
        self.chosen, self.files = chosen, Path(chosen.inside) / "files"
        self.files.mkdir()
        run("mount", "-t", "tmpfs", "-o", "nr_inodes=0", "files", self.files)
        self.ours = GlobalFS(chosen.inside, chosen.globalfs, chosen.server)
        self.juicefs = JuiceFS(chosen.inside, chosen.juicefs, chosen.server) if chosen.juicefs else None
        os.environ.update(AWS_REGION="us-east-1", AWS_EC2_METADATA_DISABLED="true", COMPARED=JuiceFS.metadata)
        os.environ.update(MINIO_ROOT_USER=ACCESS_KEY, MINIO_ROOT_PASSWORD=SECRET_KEY)
        keys = self.files / "gateway.keys"
        keys.write_text(f'key = [{{name="a", access_key="{ACCESS_KEY}", secret_key="{SECRET_KEY}", uid=0, gid=0}}]')
        gateway = ["gateway", "--region", "near", "--keys", keys, "--bucket", f"{BUCKET}=/near", "--listen"]
        self.pid = self.ours.serve(*gateway, PORTS["GlobalFS"])
        self.ours.serve(*gateway, PORTS[CAUSAL], "--consistency", "causal")
        self.names = ["GlobalFS", CAUSAL]
        if self.juicefs:
            # Neither gateway has a disk cache.
            options = ["--no-usage-report", "--backup-meta", 0, "--cache-size", 0, "--keep-etag", JuiceFS.metadata]
            start(
                self.chosen.inside / "juicefs.log", chosen.juicefs, "gateway", *options, f"127.0.0.1:{PORTS['JuiceFS']}"
            )
            self.names.append("JuiceFS")
        if chosen.weed:
            self.start_seaweedfs()
        for name in self.names:
            wait_for(f"the gateway of {name}", partial(s5cmd, name, "cp", keys, f"s3://{BUCKET}/first"))

    def start_seaweedfs(self) -> None:
        data, keys = self.chosen.inside / "SeaweedFS", self.files / "seaweedfs.json"
        data.mkdir()
        identity = {
            "name": "a",
            "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": ["Admin"],
        }
        keys.write_text(json.dumps({"identities": [identity]}))
        options = ["-ip=127.0.0.1", "-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=100"]
        s3 = ["-s3", f"-s3.port={PORTS['SeaweedFS']}", f"-s3.config={keys}"]
        start(self.chosen.inside / "weed.log", self.chosen.weed, "server", f"-dir={data}", *options, *s3)
        wait_for("SeaweedFS", partial(s5cmd, "SeaweedFS", "mb", f"s3://{BUCKET}"))
        self.names.append("SeaweedFS")

    def tree(self, count: int, size: int) -> tuple[Path, int]:
        """One directory of files, with their scaled number."""
        tree, count = self.files / f"{count}-of-{size}", round(count * self.chosen.scale)
        if not tree.exists():
            tree.mkdir()
            for number in range(count):
                (tree / f"{number:07}").write_bytes(os.urandom(size))
        return tree, count

    def file(self, mib: int) -> tuple[Path, int]:
        """One file, with its scaled size."""
        file, mib = self.files / f"{mib}-mib", round(mib * self.chosen.scale)
        file.write_bytes(os.urandom(MIB) * mib)
        return file, mib

    def copy_in(self, source: Path) -> None:
        long_run(self.ours.binary, "--config", self.ours.config, "copy", source, f"globalfs:/near/{source.name}")

    def small(self) -> Figures:
        (tree, count), out = self.tree(5000, 4096), self.files / "out"
        for name in self.names:
            place = f"s3://{BUCKET}/small-{PORTS[name]}"
            yield "PUT of 4 KiB, per second", name, count / timed(s5cmd, name, "cp", f"{tree}/", f"{place}/")
            yield "GET of 4 KiB, per second", name, count / timed(s5cmd, name, "cp", f"{place}/*", f"{out}/")
            run("diff", "-r", tree, out)
            shutil.rmtree(out)

    def large(self) -> Figures:
        (file, mib), out, place = self.file(1024), self.files / "out", f"s3://{BUCKET}/large"
        for name in [name for name in self.names if name != CAUSAL]:
            for row, ends in {"multipart PUT": (file, place), "GET": (place, out)}.items():
                os.sync()
                yield f"{row} of {mib:,} MiB, MiB/s", name, mib / timed(s5cmd, name, "cp", *ends)
            run("cmp", file, out)
            out.unlink()
        file, mib = self.file(64)
        with ThreadPoolExecutor(AT_ONCE) as pool:
            uploads = pool.map(
                lambda number: curl("GlobalFS", f"/at-once/{number}", "--upload-file", file), range(AT_ONCE)
            )
            yield f"{AT_ONCE} PUTs of {mib} MiB at once, MiB/s", "GlobalFS", AT_ONCE * mib / timed(list, uploads)
        yield "peak memory of the gateway, MiB", "GlobalFS", peak_mib(self.pid)

    def listing(self, name: str, tree: Path, count: int) -> Figures:
        query = f"?delimiter=%2F&list-type=2&prefix={tree.name}%2F&start-after={tree.name}%2F"
        pages = [curl(name, f"{query}{count * tenth // 10:07}") for tenth in range(1, 8)]
        yield f"a page of {count:,} names, ms", name, 1000 * statistics.median(pages)
        seconds = timed(lambda: expect(s5cmd(name, "ls", f"s3://{BUCKET}/{tree.name}/").count("\n"), count, "names"))
        yield f"all {count:,} names, s", name, seconds

    def copy(self) -> Figures:
        for wanted, kib in (5000, 16), (100_000, 1):
            tree, count = self.tree(wanted, kib << 10)
            row = f"copy of {count:,} files of {kib} KiB, per second"
            yield row, "GlobalFS", count / timed(self.copy_in, tree)
            yield from self.listing("GlobalFS", tree, count)
            if self.juicefs:
                sync = [self.juicefs.binary, "sync", "--threads", AT_ONCE, f"{tree}/", f"jfs://COMPARED/{tree.name}/"]
                yield row, "JuiceFS", count / timed(long_run, *sync)
                yield from self.listing("JuiceFS", tree, count)

    def million(self) -> Figures:
        tree, count = self.tree(1_000_000, 0)
        yield f"copy of {count:,} empty files, per second", "GlobalFS", count / timed(self.copy_in, tree)
        yield from self.listing("GlobalFS", tree, count)

    def far(self) -> Figures:
        (tree, count), data, wan = self.tree(100_000, 1024), self.chosen.inside / "up", self.files / "far.wan"
        wan.write_text("regions near far\nrtt near far 140ms\n")
        options = ["--data", data, "--regions", "near,far", "--no-follow", "--wan", wan]
        cluster = start(self.chosen.inside / "up.log", self.ours.binary, "up", *options)
        wait_for("the cluster of two regions", (data / "mnt/far/far").is_dir)
        protection.switch_on(self.ours.binary, data / "cluster.toml")
        for column, region in {"near": "near", "over 140 ms": "far"}.items():
            copy = [self.ours.binary, "--config", data / "cluster.toml", "copy", "--region", region, tree]
            yield (
                f"copy of {count:,} files, per second",
                column,
                count / timed(long_run, *copy, f"globalfs:/near/{region}"),
            )
        cluster.terminate()
        cluster.wait()

    def python(self) -> Figures:
        if not self.chosen.python:
            return
        file, mib = self.file(1024)
        self.copy_in(file)
        os.sync()
        os.environ.update(GLOBALFS_CONFIG=str(self.ours.config), GLOBALFS_REGION="near")
        rates: dict[str, list[float]] = {"package": [], "mount": []}
        for _ in range(3):
            with self.ours.mounted("cache_size=0") as (root, _):
                for column, place in {"package": "globalfs://near", "mount": root}.items():
                    rates[column].append(float(run(self.chosen.python, "-c", READER, f"{place}/{file.name}")) / MIB)
        yield from ((f"read of {mib:,} MiB, MiB/s", column, statistics.median(rates[column])) for column in rates)


PARTS = {part.__name__: part for part in (Setup.small, Setup.large, Setup.python, Setup.far, Setup.copy, Setup.million)}

if __name__ == "__main__":
    parser = s3_options.parser(
        "gateways", __doc__, EXAMPLES, PARTS, "the numbers of files, and the sizes of large ones"
    )
    parser.add_argument("--weed", type=s3_options.executable, metavar="BINARY", help="SeaweedFS; left out by default")
    parser.add_argument("--python", metavar="BINARY", help="an interpreter that has the package; left out by default")
    sys.exit(s3_options.main(parser, lambda chosen: compare(chosen, PARTS, Setup(chosen))))
