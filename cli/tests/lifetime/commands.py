"""Every command of the program is played by some step, or is listed here with the reason why not."""

import ast
import re
import subprocess
from pathlib import Path

# A name stands for its subcommands too.
NOT_PLAYED = {
    "it changes nothing in a cluster": [
        "status", "top", "profile", "debug", "explain", "watch", "clock", "trash list", "snapshot diff", "place list",
        "region list", "identity list", "man", "completion", "version",
    ],
    "./x promises plays it": ["doctor", "node set"],
    "./x enrolment plays it": ["token list", "token revoke"],
    "./x clients and the simulated clusters play it": ["import", "source"],
    "it measures, on files of its own": ["bench"],
    "its processes share one directory": ["up"],
    "it changes only an emulated network": ["wan"],
    "it needs Kubernetes: see ./x kubernetes": ["csi"],
    "it runs the replicator that every node here runs": ["replicate"],
    "only a bug halts a group at an entry": ["group skip"],
}  # fmt: skip


def offered(binary: Path, words: tuple[str, ...] = ()) -> set[str]:
    """The commands that the help lists, without those that only group others."""
    text = subprocess.run([binary, *words, "-h"], capture_output=True, text=True, check=True).stdout
    names = set(re.findall(r"^  ([a-z][a-z0-9-]*)  ", text.partition("\nOptions")[0], re.MULTILINE)) - {"help"}
    usages = re.findall(rf"^(?:Usage:| {{6}}) \S*{re.escape(Path(binary).name)}.*", text, re.MULTILINE)
    is_command = any("<COMMAND>" not in usage for usage in usages)
    own = {" ".join(words)} if is_command else set()
    return own.union(*(offered(binary, (*words, name)) for name in names))


def played() -> set[str]:
    """The first arguments of the calls that run the program, so that no list of them can become outdated."""
    return {
        call.args[0].value
        for file in Path(__file__).parent.glob("*.py")
        for call in ast.walk(ast.parse(file.read_text()))
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.args
        if call.func.attr in ("run", "ask", "insist", "start")
        if isinstance(call.args[0], ast.Constant) and isinstance(call.args[0].value, str)
    }


def problems(binary: Path) -> list[str]:
    commands, in_steps = offered(binary), played()
    listed = {
        name: {command for command in commands if f"{command} ".startswith(f"{name} ")}
        for names in NOT_PLAYED.values()
        for name in names
    }
    where = "NOT_PLAYED in cli/tests/lifetime/commands.py"
    forgotten = commands - in_steps - set().union(*listed.values())
    return [
        *(f"no step plays `globalfs {name}`: add one, or give the reason in {where}" for name in sorted(forgotten)),
        *(
            f"`globalfs {name}` is played or gone: remove it from {where}"
            for name, some in listed.items()
            if some <= in_steps
        ),
    ]
