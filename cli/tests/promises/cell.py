"""One tree with one promise, and what is true of it."""

import errno
import os
import re
import subprocess
from dataclasses import dataclass

from lifetime.machines import ANY_CODE

COPIED = ["copies", "sync", "survive", "group"]
QUOTA = 1 << 20
# One blob.
FILE_BYTES = 8000


@dataclass
class Cell:
    kind: str
    action: str
    place: str = "tree"
    # The command is killed after so many steps.
    step: int | None = None

    def __str__(self):
        return f"{self.kind}, {self.action} on the {self.place}" + (f", killed at {self.step}" if self.step else "")

    def prepare(self, bench, name):
        self.bench = bench
        self.name = name
        self.parent = f"/{name}"
        self.tree = f"/{name}/tree"
        self.source = f"/us/{name}"
        self.said = ""
        self.steps = 0
        self.is_refused = False
        self.secrets = []

        run = bench.operator.run
        self.write(f"{self.source}/tree/child/foreign")
        self.local(self.parent).mkdir()
        if self.kind in ("encryption", "quota"):
            options = ["--encrypt", "--key-saved"] if self.kind == "encryption" else ["--bytes", f"{QUOTA}B"]
            bench.operator.insist("subvolume create", self.tree, *options)
        # The gateway removes only the directories that it has made.
        bench.s3.put_object(Bucket="all", Key=f"{name}/tree/child/old", Body=self.content())
        bench.mount.catch_up()

        if self.kind in ("copies", "sync"):
            run("place set", self.parent, "--group", "us")
            run("data set", self.tree, "--tree", "--regions", "us,eu", "--sync", int(self.kind == "sync"))
        elif self.kind == "survive":
            # The way to the tree must outlive the writer's region too.
            run("place set", self.parent, "--group", "global")
            run("place set", self.tree, "--survive", "us,eu,ap")
        elif self.kind == "group":
            run("group create", name, "--on", "ap-1")
            run("place set", self.tree, "--group", name)
            run("data set", self.tree, "--regions", "eu")
        elif self.kind == "rule":
            run("place auto", self.tree)

    @property
    def child(self):
        return f"{self.tree}/child"

    @property
    def target(self):
        return getattr(self, self.place)

    @property
    def counterpart(self):
        """The unprotected directory that has the shape of the target."""
        return self.source + self.target.removeprefix(self.parent)

    def local(self, path):
        return self.bench.mount.local(path)

    def content(self):
        self.secrets.append(os.urandom(FILE_BYTES))
        return self.secrets[-1]

    def write(self, path, mount=None):
        file = (mount or self.bench.mount).local(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("wb", 0) as opened:
            opened.write(self.content() if path.startswith(f"{self.tree}/") else os.urandom(FILE_BYTES))
            os.fsync(opened.fileno())

    def run(self, command, *arguments):
        """Runs the cell's command. A step is a run of updates of one kind, a request to a node, or a wait."""
        process = self.bench.operator.spawn(command, *arguments, variables={"RUST_LOG": "error,globalfs_step=debug"})
        last = None
        for line in process.stdout:
            step = re.search(r"globalfs_step.*|^waiting", line)
            self.said += "" if "globalfs_step" in line else line
            if step and (step[0] != last or "operated" in line):
                last = step[0]
                self.steps += 1
                if self.steps == self.step:
                    process.kill()
        self.is_refused = process.wait() > 0
        assert process.returncode in (-9, 0, 1, 2, 6, 7, 9), self.said
        assert self.steps or not self.step, "the command shows no steps, so nothing has interrupted it"

    def unfinished(self):
        commands = self.bench.operator.ask("status", codes=ANY_CODE).get("unfinished_commands", [])
        return [one["line"] for one in commands if self.name in one["line"]]

    def repeat(self):
        """The line that `status` prints finishes the command, or is refused as it would have been."""
        for line in self.unfinished():
            done = self.bench.operator.paste(line, codes=(0, 2, 9))
            self.said += done.stdout + done.stderr
            assert done.returncode or not self.unfinished(), f"{line} leaves its record"

    def is_released(self, path):
        """Whether a message has said that this path loses its promise. A parent's command cannot release survival."""
        if self.kind == "survive" and self.place == "parent":
            return False
        for line in filter(
            re.compile("ends|breaks|will not|leaves group|inherit their|deleted").search, self.said.split("\n")
        ):
            named = re.findall(r"(?<![\w/])/[\w/-]+", line)
            if any(f"{path}/".startswith(f"{top}/") for top in named) or re.search(f"group {self.name} (has|have)", line):
                return True
        return False

    def files(self):
        """The contents that are still promised."""
        paths = [f"{self.tree}/{file.relative_to(self.local(self.tree))}" for file in self.local(self.tree).rglob("*")]
        promised = [path for path in paths if ".globalfs-" not in path and not self.is_released(path)]
        return {path: self.local(path).read_bytes() for path in promised if self.local(path).is_file()}

    def check_now(self):
        """What must hold as soon as the action has ended, also for new files."""
        stored = self.bench.stored("eu", "ap")
        self.bench.mount.catch_up()
        if self.kind in ("sync", "survive"):
            assert not [path for path, content in self.files().items() if content not in stored], "no second copy"
        if self.is_released(self.tree):
            return

        for directory in (self.tree, self.child):
            self.write(f"{directory}/new-{len(self.secrets)}")
        if self.kind == "encryption":
            assert not set(self.secrets) & self.bench.stored("us", "eu", "ap"), "a bucket has plain contents"
        if self.kind == "quota" and not (self.step and self.unfinished()):
            large = self.local(f"{self.child}/large")
            said = subprocess.run(
                ["fallocate", "-l", str(QUOTA + 1), large], capture_output=True, text=True, check=False
            )
            assert os.strerror(errno.EDQUOT) in said.stderr, "the quota is gone"
            large.unlink()
        if self.kind == "rule":
            assert self.tree in [rule["path"] for rule in self.bench.operator.ask("place list")["rules"]], "no rule"
