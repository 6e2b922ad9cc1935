"""History and the backup, which a cluster has by default, and which some measurements switch off to show their cost."""

from pathlib import Path

from processes import run


def switch_on(binary: Path, config: Path) -> None:
    """Changes nothing in a new cluster. `--before` may name a release that starts without them, and must do the same work."""
    run(binary, "--config", config, "history", "on", "/")
    run(binary, "--config", config, "backup", "on", "--key-saved")


def switch_backup_off(binary: Path, config: Path) -> None:
    run(binary, "--config", config, "backup", "off", "--yes")


def switch_off(binary: Path, config: Path) -> None:
    switch_backup_off(binary, config)
    run(binary, "--config", config, "history", "off", "--yes")
