"""The operator's procedures for setting machines up, as in docs/by-hand.md and docs/cluster.md."""

import itertools
import re
import shutil
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any, TypeVar

from .failures import eventually
from .machines import ANY_CODE, Machine, Site
from .services import Cache, Gateway, Mount, Node

M = TypeVar("M", bound=Machine)
SETTINGS = {"election": "1s", "session": "15s", "collect": "4s", "stray": "2m", "lag": "20s"}
TENANT, TEAM = "acme", "/us/team"
GATEWAY_BUCKETS = {"vault": "/eu/vault", "work": "/us/work", "exports": "/eu/exports"}


class Cluster:
    def __init__(self, site: Site) -> None:
        self.site, self.operator = site, Machine(site, "operator")
        self.buckets: dict[str, Path] = {}
        self.nodes: dict[str, Node] = {}
        # By their durability, and "tenant".
        self.mounts: dict[str, Mount] = {}
        self.cache: Cache | None = None
        self.gateway: Gateway | None = None
        # The copies of the key file that the operator has saved, the oldest first.
        self.saved_keys: list[bytes] = []
        self._numbers = itertools.count(2)

    def fresh(self, prefix: str) -> str:
        """A name that nothing has had."""
        return f"{prefix}{next(self._numbers)}"

    def found(self, regions: Sequence[str] = ("us", "eu", "ap")) -> None:
        self.buckets = {region: self.site.root / "buckets" / region for region in regions}
        (self.operator.folder / "tls").rmdir()
        self.operator.run(
            "init", ".", "--regions", ",".join(self.buckets), "--bucket", self.site.root / "buckets/{region}"
        )
        config = self.operator.folder / "cluster.toml"
        text = re.sub(r"127\.0\.0\.1:\d+", lambda _: self.site.address(), config.read_text())
        for key, value in SETTINGS.items():
            text = re.sub(rf"(?m)^{key} = .*", f'{key} = "{value}"', text)
        config.write_text(text)
        self.save_keys()
        self.found_nodes()

    def found_nodes(self) -> None:
        for entry in tomllib.loads((self.operator.folder / "cluster.toml").read_text())["node"]:
            if not entry.get("removed"):
                self.install_node(entry["name"], entry["region"]).boot("--found")
        for node in self.nodes.values():
            node.ready()
        self.operator.insist("place apply")

    def await_backup(self) -> None:
        """Until the cluster says that a restore would bring back all that was acknowledged."""
        now = time.time()

        def has_passed() -> bool:
            reached = self.operator.ask("backup status", codes=(0, 5))["restorable_to"]
            return reached is not None and datetime.fromisoformat(reached).timestamp() > now + 1

        eventually("the backup to advance", has_passed)

    def switch_history_off(self) -> None:
        """With the backup, which needs it."""
        self.operator.run("backup off", "--yes")
        self.operator.run("history off", "/")

    def save_keys(self) -> None:
        self.saved_keys.append((self.operator.folder / "tls/content.keys").read_bytes())

    def distribute_keys(self) -> None:
        for node in self.nodes.values():
            node.receive(self.operator, "tls/content.keys")

    # Machines

    def install(self, kind: type[M], name: str, region: str, certificate: str) -> M:
        if certificate.startswith("client.") and not self.has_certificate(certificate):
            self.operator.run("identity issue", certificate.removeprefix("client."))
        machine = kind(self.site, name, region, certificate)
        machine.receive(self.operator, "cluster.toml")
        self.send_certificates(machine)
        return machine

    def has_certificate(self, name: str) -> bool:
        return (self.operator.folder / f"tls/{name}.key").exists()

    def send_certificates(self, machine: Machine) -> None:
        machine.receive(self.operator, "tls/ca.crt", f"tls/{machine.certificate}.key", f"tls/{machine.certificate}.crt")
        if isinstance(machine, Node):
            machine.receive(self.operator, "tls/content.keys")

    def machines(self) -> list[Machine]:
        return [*self.mounts.values(), *filter(None, [self.gateway, self.cache]), *self.nodes.values()]

    def destroy(self, machine: Machine) -> None:
        machine.destroy()
        self.nodes = {name: node for name, node in self.nodes.items() if node is not machine}
        self.mounts = {name: mount for name, mount in self.mounts.items() if mount is not machine}
        self.cache = None if self.cache is machine else self.cache
        self.gateway = None if self.gateway is machine else self.gateway

    # Nodes and regions

    def install_node(self, name: str, region: str) -> Node:
        self.nodes[name] = self.install(Node, name, region, f"node.{name}")
        return self.nodes[name]

    def add_node(self, region: str) -> str:
        name = self.fresh(f"{region}-")
        self.operator.run("node add", name, "--region", region, "--address", self.site.address())
        node = self.install_node(name, region)
        node.boot("--initialise")
        node.ready()
        return name

    def replace_disk(self, old: Node) -> None:
        new = self.install_node(old.name, old.region)
        new.boot("--initialise")
        new.ready()

    def spread_global(self) -> None:
        self.operator.run("group auto", "global")
        eventually("global to have three voters", lambda: len(self.members("voter")["global"]) >= 3)

    def new_bucket(self) -> tuple[Path, str]:
        """Returns its folder and its settings."""
        folder = self.site.root / "buckets" / self.fresh("bucket")
        return folder, f'{{ url = "{folder}", create = true }}'

    def lose_bucket(self, region: str) -> None:
        self.site.note(f"the bucket of {region} is lost")
        shutil.rmtree(self.buckets[region].rename(self.site.root / "lost"))

    def blobs(self) -> list[Path]:
        return [path for bucket in self.buckets.values() for path in bucket.glob("blobs/*/*")]

    def regions(self) -> list[str]:
        """Those that have nodes."""
        return sorted({node.region for node in self.nodes.values()})

    def nodes_in(self, region: str) -> list[Node]:
        return [node for node in self.nodes.values() if node.region == region]

    def groups(self) -> dict[str, Any]:
        listed = self.operator.ask("group list", codes=(0, 5))["groups"]
        return {group["name"]: group["members"] for group in listed}

    def members(self, role: str) -> dict[str, list[str]]:
        groups = self.groups().items()
        return {name: sorted(one["node"] for one in members if one["role"] == role) for name, members in groups}

    def stalled_without(self, nodes: list[Node]) -> set[str]:
        """The groups that would have no quorum."""
        names = {node.name for node in nodes}
        groups = self.members("voter").items()
        return {group for group, voters in groups if 2 * len(set(voters) - names) <= len(voters)}

    def await_replicas(self) -> None:
        """Until every replica has all that was acknowledged."""
        eventually("all groups to be well", lambda: self.operator.run("group list", codes=ANY_CODE).returncode == 0)
        ends = {name: max(one["applied"] or 0 for one in members) for name, members in self.groups().items()}

        def have_arrived() -> bool:
            return all((one["applied"] or 0) >= ends[name] for name, some in self.groups().items() for one in some)

        eventually("all replicas to catch up", have_arrived)

    # Clients

    def new_mount(self, name: str, region: str, options: str) -> Mount:
        mount = self.install(Mount, name, region, f"client.{region}")
        mount.options = options
        mount.boot()
        return mount

    @contextmanager
    def visit(self, region: str) -> Iterator[Mount]:
        """A mount on a new machine, which has nothing in a cache."""
        mount = self.new_mount("visitor", region, "cache_size=0")
        mount.catch_up()
        yield mount
        if mount.process:
            mount.unmount()
        mount.destroy()

    def serve(self, random: Random) -> None:
        """Sets up those of the mounts, the gateway, the cache node and the tenant's machine that are missing."""
        cache = "cache_dir=cache,cache_size=64MiB"
        for durability in ["call", "fsync"]:
            if durability not in self.mounts:
                options = f"durability={durability},{cache},share_cache=on"
                self.mounts[durability] = self.new_mount(f"mount-{durability}", random.choice(self.regions()), options)
        self.gateway = self.gateway or self._new_gateway(random.choice(self.regions()))
        self.cache = self.cache or self._new_cache(random.choice(self.regions()))
        if "tenant" not in self.mounts:
            mount = self.mounts["tenant"] = Mount(self.site, "mount-tenant", self.cache.region)
            mount.run("join", "--name", self.fresh("machine-"), stdin=self.operator.run("tenant token", TENANT).stdout)
            mount.top, mount.options = TEAM, f"tenant={TENANT},subvolume={TEAM},{cache}"
            mount.boot()

    def _new_gateway(self, region: str) -> Gateway:
        key = self.operator.ask("gateway key add", self.fresh("key"), "--keys", "gateway.keys")
        gateway = self.install(Gateway, "gateway", region, f"client.{region}")
        gateway.receive(self.operator, "gateway.keys")
        gateway.boot(key, GATEWAY_BUCKETS)
        return gateway

    def _new_cache(self, region: str) -> Cache:
        known = self.operator.ask("cache list", codes=ANY_CODE)["caches"]
        if known:
            name, region = known[0]["name"], known[0]["region"]
        else:
            name = self.fresh("cache-")
            self.operator.run("cache add", name, "--region", region, "--address", self.site.address())
        cache = self.install(Cache, name, region, f"node.{name}")
        cache.boot()
        return cache

    def dismiss(self, *names: str) -> None:
        """Unmounts these mounts, and takes their machines away."""
        for mount in [self.mounts[name] for name in names if name in self.mounts]:
            mount.unmount()
            self.destroy(mount)
