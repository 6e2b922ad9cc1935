"""The protections that a cluster reports, each with a strength, and what a command must say if it lowers one."""

import re
from typing import NamedTuple

from .machines import Machine


class Protection(NamedTuple):
    kind: str
    subject: str = ""
    detail: str = ""


Protections = dict[Protection, int]


def observe(operator: Machine) -> Protections:
    history, policies = operator.ask("history status", "/"), operator.ask("data list")
    found = {Protection("window"): history["window_seconds"] or 0}
    found |= {Protection("schedule", period): count for period, count in history["schedule"].items()}
    for subvolume in operator.ask("subvolume list", "/")["subvolumes"]:
        found[Protection("encryption", subvolume["path"])] = int(subvolume["encrypted"])
        found[Protection("quota", subvolume["path"])] = int(subvolume["bytes_limit"] is not None)
    for policy in policies["groups"] + policies["directories"]:
        subject = policy.get("path") or policy["group"]
        found |= {Protection("policy", subject, region): 1 for region in policy["regions"]}
        found[Protection("policy", subject, "sync")] = policy.get("sync", 0)
    for tenant in operator.ask("tenant list")["tenants"]:
        found |= {Protection("right", str(path), tenant["name"]): 1 for path in tenant["write"]}
    return {protection: strength for protection, strength in found.items() if strength}


def strength_of(protection: Protection, found: Protections) -> int:
    """A directory's policy is not listed if it equals that of its parent."""
    listed = {one.subject for one in found if one.kind == "policy"}
    subject = protection.subject
    while protection.kind == "policy" and subject not in listed and "/" in subject:
        subject = subject.rpartition("/")[0]
    return found.get(protection._replace(subject=subject), 0)


def is_mentioned(protection: Protection, strength: int, said: str) -> bool:
    """A number is mentioned by its former value, because the new one does not show that anything was lowered."""
    days = strength // 86400
    words = {
        "window": rf"\b{days} ?d" if days else rf"\b{strength // 60} ?m",
        "schedule": rf"\b{strength}\b",
        "encryption": "encrypt|plain",
        "quota": "quota|limit",
        "policy": "polic|sync",
        "right": protection.detail,
    }
    return re.search(words[protection.kind], said) is not None
