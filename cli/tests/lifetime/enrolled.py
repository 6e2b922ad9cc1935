"""The operator's procedures in a cluster of `globalfs setup`, as in docs/deployment.md."""

import json
from collections.abc import Sequence
from pathlib import Path

from .cluster import SETTINGS, Cluster, M
from .failures import PATIENCE
from .machines import ANY_CODE, Machine, Site
from .services import Cache, Node

IN_PLACE = ["--dir", ".", "--foreground"]


class Shell(Machine):
    """The operator's login, which stays on one server for as long as that runs."""

    cluster: Cluster
    server: Machine | None = None

    @property
    def home(self) -> Path:
        if not (self.server and self.server.is_running()):
            self.server = next((node for node in self.cluster.nodes.values() if node.is_running()), None)
        return (self.server or self).folder


class EnrolledCluster(Cluster):
    def __init__(self, site: Site) -> None:
        super().__init__(site)
        shell = Shell(site, "operator")
        shell.cluster = self
        self.operator = shell

    def found(self, regions: Sequence[str] = ("us", "eu", "ap")) -> None:
        self.buckets = {region: self.site.root / "buckets" / region for region in regions}
        self.set_up(regions[0], "--bucket", self.buckets[regions[0]])
        for region in regions[1:]:
            self.join(self.token(), "--region", region, "--bucket", self.buckets[region])
        for region in regions:
            self.operator.run("place set", f"/{region}", "--group", region)
        self.save_keys()

    def blank(self, kind: type[M], name: str = "server", region: str = "") -> M:
        machine = kind(self.site, name, region)
        (machine.folder / "tls").rmdir()
        return machine

    def set_up(self, region: str, *options: object, **timeouts: str) -> Node:
        node = self.blank(Node)
        lines = [f'{key} = "{value}"' for key, value in (SETTINGS | timeouts).items()]
        (node.folder / "settings").write_text("\n".join(["[timeouts]", *lines]))
        node.start("setup", *self.place(), "--region", region, "--settings", "settings", *options)
        return self.adopt(node)

    def restore(self, *options: object) -> Node:
        node = self.blank(Node)
        (node.folder / "saved").write_bytes(self.saved_keys[-1])
        node.start("setup", *self.place(), "--restore", "saved", "--yes", *options)
        return self.adopt(node)

    def place(self) -> list[str]:
        return [*IN_PLACE, "--address", self.site.address()]

    def token(self, *options: object) -> str:
        return self.operator.run("token server", *options).stdout

    def join(self, token: str, *options: object) -> Node:
        node = self.blank(Node)
        node.start("join", *self.place(), *options, stdin=token)
        return self.adopt(node)

    def adopt(self, node: Node) -> Node:
        # A restore may first wait to see whether the old cluster is only idle.
        node.name = node.ready(seconds=2 * PATIENCE)["node"]
        node.region = json.loads((node.folder / "machine.json").read_text())["region"]
        self.nodes[node.name] = node
        return node

    def add_node(self, region: str) -> str:
        return self.join(self.token("--region", region)).name

    def replace_disk(self, old: Node) -> None:
        self.join(self.token("--replaces", old.name))

    def save_keys(self) -> None:
        self.saved_keys.append((self.operator.home / "recovery").read_bytes())

    def distribute_keys(self) -> None:
        """The servers do that themselves."""

    def _new_cache(self, region: str) -> Cache:
        # Only the server that has added a cache node has its key, and a restore makes that void.
        for cache in self.operator.ask("cache list", codes=ANY_CODE)["caches"]:
            self.operator.run("cache remove", cache["name"])
        return super()._new_cache(region)

    def install(self, kind: type[M], name: str, region: str, certificate: str) -> M:
        if certificate.startswith("node."):
            return super().install(kind, name, region, certificate)

        machine = self.blank(kind, name, region)
        token = self.operator.run("token client", "--region", region).stdout
        machine.run("join", "--dir", ".", "--name", name, stdin=token)
        return machine
