"""Plays cells on one cluster, destroys the region `us`, and reads the bytes."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from lifetime.cluster import Cluster
from lifetime.failures import Failure
from lifetime.machines import ANY_CODE
from lifetime.services import Gateway

from .actions import ON_TREES
from .cell import COPIED

CELLS_AT_ONCE = 8
# Mounts learn of new rules and borders within this time.
SETTLING_SECONDS = 7


class Bench:
    def __init__(self, site, cells):
        self.cells = cells
        self.failures = {}
        self.cluster = Cluster(site)
        self.operator = self.cluster.operator
        self._blobs = {}

    def play(self):
        """Returns one line for each cell that fails."""
        self._start()
        self._each(lambda cell: cell.prepare(self, f"c{self.cells.index(cell):03}"))
        self.operator.run("data status", "--wait")
        self.operator.run("snapshot create", "/", "before")
        self.mount.catch_up()

        self._each(self._change_tree)
        self.operator.run("data status", "--wait")
        self._destroy_and_read()
        return [f"{cell}: {why}" for cell, why in self.failures.items()]

    def stored(self, *regions):
        """The contents of these regions' buckets."""
        files = [file for region in regions for file in self.cluster.buckets[region].glob("blobs/*/*")]
        for file in set(files) - set(self._blobs):
            with suppress(FileNotFoundError):
                self._blobs[file] = file.read_bytes()
        return {self._blobs.get(file) for file in files}

    def _start(self):
        self.cluster.found()
        self.mount = self.cluster.new_mount("writer", "us", "cache_size=0")
        self.journal = self.cluster.new_mount("journal", "us", "cache_size=0,durability=fsync")
        self.reader = self.cluster.new_mount("reader", "ap", "cache_size=0")
        key = self.operator.ask("gateway key add", "key", "--keys", "gateway.keys")
        self.gateway = self.cluster.install(Gateway, "gateway", "us", "client.us")
        self.gateway.receive(self.operator, "gateway.keys")
        self.gateway.boot(key, {"all": "/"})
        self.s3 = self.gateway.s3

        # Cells that run at once must not race to found this group.
        self.mount.local("surviving").mkdir()
        self.operator.insist("place set", "/surviving", "--survive", "us,eu,ap")

    def _each(self, work):
        def attempt(cell):
            try:
                work(cell)
            except (AssertionError, OSError, Failure) as error:
                self.failures[str(cell)] = f"{cell.name}: {error}; the command said: {cell.said!r}"

        with ThreadPoolExecutor(CELLS_AT_ONCE) as pool:
            list(pool.map(attempt, [cell for cell in self.cells if str(cell) not in self.failures]))

    def _change_tree(self, cell):
        ON_TREES[cell.action](cell)
        cell.check_now()
        if cell.step:
            cell.repeat()
            cell.check_now()

    def _destroy_and_read(self):
        promised = {}
        self._each(lambda cell: promised.update({cell.name: cell.files() if cell.kind in COPIED else {}}))
        settled = time.monotonic() + SETTLING_SECONDS
        self.cluster.await_backup()
        time.sleep(max(0, settled - time.monotonic()))
        self.reader.catch_up()
        for machine in [*self.cluster.nodes_in("us"), self.mount, self.journal, self.gateway]:
            machine.kill()
        self.cluster.lose_bucket("us")

        def read(cell):
            for path, content in promised[cell.name].items():
                assert self.reader.local(path).read_bytes() == content, f"{path} has other bytes"
            if cell.kind == "survive" and not cell.is_released(cell.child):
                cell.write(f"{cell.child}/afterwards", self.reader)

        self._each(read)
        self.cluster.buckets["us"].mkdir(exist_ok=True)
        lost = self.operator.run("backup verify", "--keys", "tls/content.keys", codes=ANY_CODE)

        def verify(cell):
            paths = [*promised[cell.name], *[cell.tree, cell.parent] * bool(promised[cell.name])]
            assert not paths or lost.returncode in (0, 5), lost.stderr
            missing = set(paths) & set(lost.stdout.replace(":", " ").split())
            assert not missing, f"the backup lacks {missing}"

        self._each(verify)
