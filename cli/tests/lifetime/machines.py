"""Directories that stand for machines, the programs that run in them, and the transcript of it all."""

import json
import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from .failures import PATIENCE, Failure, Rule, eventually, within

ANY_CODE = range(10)
Done = subprocess.CompletedProcess[str]


class Site:
    """All machines and buckets of one life."""

    def __init__(self, binary: Path, root: Path, logs: Path) -> None:
        self.binary, self.root, self.logs = binary, root, logs
        self.transcript = logs / "transcript"
        self.machines: list[Machine] = []
        self.played: set[str] = set()
        # What commands have told a person since the step began.
        self.said = ""
        self._began = time.monotonic()
        # No other test and no kernel chooses these, so a port stays free while its node is down.
        self._ports = random.sample(range(9100, 10000), 900)

    def note(self, text: str) -> None:
        with self.transcript.open("a") as file:
            print(f"{time.monotonic() - self._began:6.1f} {text}".replace(f"{self.root}/", ""), file=file)

    def address(self) -> str:
        while True:
            with socket.socket(type=socket.SOCK_DGRAM) as probe, suppress(OSError):
                probe.bind(("127.0.0.1", port := self._ports.pop()))
                return f"127.0.0.1:{port}"

    def close(self) -> None:
        for machine in reversed(self.machines):
            machine.kill()


class Machine:
    """Its programs know no path to another machine's files."""

    def __init__(self, site: Site, name: str, region: str = "", certificate: str = "") -> None:
        self.site, self.name, self.region, self.certificate = site, name, region, certificate
        self.folder = site.root / f"{name}.{len(site.machines)}"
        self.log = site.logs / f"{self.folder.name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        # For all its programs.
        self.variables: dict[str, str] = {}
        self.group: int | None = None
        (self.folder / "tls").mkdir(parents=True)
        site.machines.append(self)

    @property
    def home(self) -> Path:
        """The directory with its configuration."""
        return self.folder

    def receive(self, source: Machine, *files: str) -> None:
        for file in files:
            # A running program must never read half a file.
            shutil.copy((source.folder if (source.folder / file).exists() else source.home) / file, self.folder / "incoming")
            (self.folder / "incoming").replace(self.folder / file)

    def run(
        self, command: str, *arguments: object, codes: Container[int] = (0,), stdin: str = "",
        variables: Mapping[str, str] = {},
    ) -> Done:  # fmt: skip
        line = self._line(command, arguments)
        done = subprocess.run(
            line, input=stdin, capture_output=True, text=True, check=False, cwd=self.folder, group=self.group,
            env={**self._environment(), **variables},
        )  # fmt: skip
        told = done.stderr if "--json" in line else done.stdout + done.stderr
        self.site.said += told
        if done.returncode:
            self.site.note(f"    exit code {done.returncode}: {(done.stdout + done.stderr).strip()[-1500:]}")
        if done.returncode not in codes:
            raise self._failure(command, done)
        return done

    def ask(self, command: str, *arguments: object, codes: Container[int] = (0,)) -> Any:
        return json.loads(self.run(command, *arguments, "--json", codes=codes).stdout)

    def insist(self, command: str, *arguments: object, seconds: float = PATIENCE) -> Done:
        """For a command that needs the cluster to have noticed something, and that the manual says to repeat."""
        tries: list[Done] = []

        def succeeds() -> bool:
            tries.append(self.run(command, *arguments, codes=ANY_CODE))
            return tries[-1].returncode == 0

        if not within(seconds, succeeds):
            raise self._failure(command, tries[-1])
        return tries[-1]

    def paste(self, line: str, codes: Container[int] = (0,)) -> Done:
        """Runs a line that the program has printed."""
        return self.run(*shlex.split(line)[1:], codes=codes)

    def spawn(self, command: str, *arguments: object, variables: Mapping[str, str] = {}) -> subprocess.Popen[str]:
        """For a command that is to be interrupted. Both its outputs are in `stdout`."""
        return subprocess.Popen(
            self._line(command, arguments), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, cwd=self.folder, env={**self._environment(), **variables},
        )  # fmt: skip

    def start(self, command: str, *arguments: object, stdin: str = "") -> None:
        line = [*self._line(command, arguments), "--die-with", str(os.getpid())]
        given = self.folder / "input"
        given.write_text(stdin)
        with self.log.open("a") as log, (self.folder / "output").open("w") as output, given.open() as source:
            self.process = subprocess.Popen(
                line, stdin=source, stdout=output, stderr=log, cwd=self.folder, env=self._environment(),
                group=self.group,
            )  # fmt: skip

    def has_started(self, seconds: float = PATIENCE) -> bool:
        """Waits until the service is ready or has ended."""
        eventually(f"a {self.kind} to start", lambda: self._ready_line() or not self.is_running(), seconds)
        return self.is_running()

    def ready(self, seconds: float = PATIENCE) -> Any:
        if not self.has_started(seconds):
            raise Failure(Rule.WORKS, f"a {self.kind} does not start", self.log.read_text()[-1500:])
        return json.loads(self._ready_line().removeprefix("ready"))

    @property
    def kind(self) -> str:
        return type(self).__name__.lower()

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def children(self) -> list[int]:
        if self.process is None or not self.is_running():
            return []
        found: list[int] = []
        for file in Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            with suppress(OSError):
                found += map(int, file.read_text().split())
        return found

    def stop(self) -> None:
        if self.process is not None:
            self.site.note(f"{self.name}: stop the service")
            self.process.terminate()
            eventually(f"a {self.kind} to stop", lambda: not self.is_running())
            self.process = None

    def kill(self) -> None:
        if self.process is not None:
            self.site.note(f"{self.name}: kill -9")
            children = self.children()
            self.process.kill()
            for child in children:
                with suppress(ProcessLookupError):
                    os.kill(child, signal.SIGKILL)
            self.process.wait()
            self.process = None

    def destroy(self) -> None:
        self.kill()
        shutil.rmtree(self.folder)

    def _ready_line(self) -> str:
        lines = (self.folder / "output").read_text().split("\n")[:-1]
        return next((line for line in lines if line.startswith("ready ")), "")

    def _line(self, command: str, arguments: tuple[object, ...]) -> list[str]:
        words = [*command.split(), *map(str, arguments)]
        self.site.played.add(command)
        self.site.note(f"{self.name}: globalfs {shlex.join(words)}")
        return [str(self.site.binary), *words]

    def _environment(self) -> dict[str, str]:
        """Without the caller's settings and credentials, and without the caches that a host's programs share."""
        own = {"HOME": self.folder, "TMPDIR": self.folder, "GLOBALFS_TENANTS": self.folder / "tenants"}
        if (self.home / "cluster.toml").exists():
            own["GLOBALFS_CONFIG"] = self.home / "cluster.toml"
        names = ["PATH", "RUST_LOG", "LD_LIBRARY_PATH", "GLOBALFS_WORKERS"]
        passed = {name: os.environ[name] for name in names if name in os.environ}
        return passed | {name: str(path) for name, path in own.items()} | {"GLOBALFS_CACHE_SIZE": "0"} | self.variables

    def _failure(self, command: str, done: Done) -> Failure:
        details = f"{shlex.join(done.args[1:])}\n{(done.stdout + done.stderr)[-1500:]}"
        return Failure(Rule.WORKS, f"`{command}` exits with {done.returncode}", details)
