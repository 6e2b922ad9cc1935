"""The workloads of `./x peers contents`. Each yields its rows as it measures them."""

import mmap
import os
import random
import re
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import protection
from processes import Failed
from s3_systems import MIB, Cost, GlobalFS, System

KIB = 1 << 10
# Contents repeat with a prime period, so that bytes from a wrong offset are noticed.
PERIOD = 16_777_259
NOISE = random.Random(0).randbytes(PERIOD)
NOISE += NOISE[:MIB]
# The time that background compaction and collection get, up to scale 1.
IDLE_SECONDS = 45

Rows = Iterator[tuple[str, Cost]]


def noise_offset(path: Path, offset: int) -> int:
    return (int.from_bytes(path.name.encode(), "big") * MIB + offset) % PERIOD


def expected(path: Path, offset: int, length: int) -> memoryview:
    """Up to 1 MiB of a file's contents, which depend only on its name."""
    return memoryview(NOISE)[noise_offset(path, offset) :][:length]


def verify(path: Path, offset: int, length: int, data: bytes) -> None:
    if len(data) != length or not NOISE.startswith(data, noise_offset(path, offset)):
        raise Failed(f"{path} has wrong bytes at offset {offset}")


def pieces(start: int, end: int) -> list[tuple[int, int]]:
    return [(offset, min(MIB, end - offset)) for offset in range(start, end, MIB)]


def write_files(names: Iterable[str], size: int, root: Path) -> None:
    for name in names:
        with open(root / name, "wb", buffering=0) as file:
            file.writelines(expected(root / name, offset, length) for offset, length in pieces(0, size))


def read_files(names: Iterable[str], ranges: list[tuple[int, int]], root: Path) -> None:
    for name in names:
        with open(root / name, "rb", buffering=0) as file:
            for offset, length in ranges:
                verify(root / name, offset, length, os.pread(file.fileno(), length, offset))


def read_in_threads(name: str, size: int, threads: int, root: Path) -> None:
    shares = [pieces(size * number // threads, size * (number + 1) // threads) for number in range(threads)]
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(lambda share: read_files([name], share, root), shares))


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_memory_mib(pid: int) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / KIB


def large(system: System, scale: float) -> Rows:
    size = round(1024 * scale) * MIB
    scattered = [(page * 4096, 4096) for page in random.Random(1).sample(range(size // 4096), 200)]
    read_all = partial(read_files, ["large"], pieces(0, size))

    def read_mapped(root: Path) -> None:
        with open(root / "large", "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapping:
            for offset, length in scattered:
                verify(root / "large", offset, length, mapping[offset : offset + length])

    yield f"write {size // MIB:,} MiB", system.measure(partial(write_files, ["large"], size))
    yield "read it", system.measure(read_all)
    yield "the same without a disk cache", system.measure(read_all, "cache_size=0")
    yield "8 threads read an eighth each", system.measure(partial(read_in_threads, "large", size, 8))
    yield "200 scattered reads of 4 KiB", system.measure(partial(read_files, ["large"], scattered))
    yield "the same through `mmap`", system.measure(read_mapped)
    if not isinstance(system, GlobalFS):
        return
    with system.mounted() as (root, pid):
        read_in_threads("large", size, 64, root)
        memory = peak_memory_mib(pid)
    yield "peak memory of a mount with 64 readers", Cost(memory)
    with system.cache_node() as pid:
        system.measure(read_all)
        before = cpu_seconds(pid)
        yield "read it from a cache node", system.measure(read_all)
        yield "MiB that the cache node serves per CPU second", Cost(size / MIB / (cpu_seconds(pid) - before))


def shards(system: System, scale: float) -> Rows:
    names, size = [f"shard-{number}" for number in range(round(30 * scale))], 18 * MIB
    footer_and_column = [(size - 64 * KIB, 64 * KIB), (5 * MIB, 512 * KIB)]
    yield f"write {len(names)} files of 18 MiB", system.measure(partial(write_files, names, size))
    yield "read the footer and one column of each", system.measure(partial(read_files, names, footer_and_column))
    yield "read each whole", system.measure(partial(read_files, names, pieces(0, size)))


def images(system: System, scale: float) -> Rows:
    count, size = round(400 * scale), 100 * KIB

    def write(directory: str, root: Path) -> None:
        (root / directory).mkdir()
        write_files((f"{number:05}" for number in range(count)), size, root / directory)
        descriptor = os.open(root / directory, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)

    def read(is_shuffled: bool, root: Path) -> None:
        names = sorted(os.listdir(root / "images"))
        if is_shuffled:
            random.Random(2).shuffle(names)
        read_files(names, pieces(0, size), root / "images")

    yield f"write {count} files of 100 KiB", system.measure(partial(write, "images"))
    if isinstance(system, GlobalFS):
        yield "the same with `durability=fsync`", system.measure(partial(write, "others"), "durability=fsync")
    yield "read them in order", system.measure(partial(read, False))
    yield "read them shuffled", system.measure(partial(read, True))


def idle(system: System, scale: float) -> None:
    """JuiceFS compacts in its mounts, so one stays up."""
    with system.mounted():
        time.sleep(IDLE_SECONDS * max(1, scale))


def log(system: System, scale: float) -> Rows:
    count, length = round(1000 * scale), 300

    def append(root: Path) -> None:
        with open(root / "log", "ab", buffering=0) as file:
            for number in range(count):
                file.write(expected(root / "log", number * length, length))
                os.fsync(file.fileno())

    yield f"{count:,} appends of 300 B, each with `fsync`", system.measure(append)
    idle(system, scale)
    yield "read that log", system.measure(partial(read_files, ["log"], pieces(0, count * length)))


def database(system: System, scale: float) -> Rows:
    size, commits, page, chance = round(64 * scale) * MIB, round(400 * scale), 32 * KIB, random.Random(3)
    stored_before = system.stored_mib()
    system.measure(partial(write_files, ["database"], size))
    model = bytearray(b"".join(expected(Path("database"), offset, length) for offset, length in pieces(0, size)))

    def commit_all(root: Path) -> None:
        with open(root / "database", "r+b", buffering=0) as file:
            for _ in range(commits):
                for offset in chance.sample(range(0, size, page), 16):
                    model[offset : offset + page] = data = chance.randbytes(page)
                    os.pwrite(file.fileno(), data, offset)
                os.fsync(file.fileno())

    def read(root: Path) -> None:
        with open(root / "database", "rb", buffering=0) as file:
            for offset, length in pieces(0, size):
                if file.read(length) != model[offset : offset + length]:
                    raise Failed(f"{root}/database has wrong bytes at offset {offset}")

    yield f"{commits:,} commits of 16 pages into {size // MIB} MiB", system.measure(commit_all)
    idle(system, scale)
    yield "read that database", system.measure(read)
    yield "its size in the bucket", Cost(system.stored_mib() - stored_before)
    if not isinstance(system, GlobalFS):
        return

    # History holds the replaced pages for a day, whereas JuiceFS has no trash here.
    protection.switch_off(system.binary, system.config)
    idle(system, scale)
    yield "the same without history", Cost(system.stored_mib() - stored_before)
    protection.switch_on(system.binary, system.config)


WORKLOADS: dict[str, Callable[[System, float], Rows]] = {
    workload.__name__: workload for workload in (large, shards, images, log, database)
}
