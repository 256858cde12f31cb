"""Starts the service of a program that has joined."""

from __future__ import annotations

import subprocess
from pathlib import Path

from souverix.join.errors import JoinRefused

#: Where the units of the packages look for settings.
SETTINGS_DIRECTORY = Path("/etc/souverix")

#: It exists if systemd runs (sd_booted(3)).
_SYSTEMD = Path("/run/systemd/system")


def is_service(settings: Path) -> bool:
    """Tells whether systemd runs, and the units of the packages read `settings`."""
    return settings.absolute().parent == SETTINGS_DIRECTORY and _SYSTEMD.is_dir()


def start_service(unit: str, settings: Path, *, restart: bool = False) -> bool:
    """Starts a unit, now and at each boot. Returns False if systemd does not run, or the unit would not read
    `settings`.

    Raises `JoinRefused` if systemd refuses.
    """
    if not is_service(settings):
        return False
    for verb in ("enable", "restart" if restart else "start"):
        done = subprocess.run(
            ["systemctl", verb, unit],
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise JoinRefused(
                f"{settings} is written, but `systemctl {verb} {unit}` failed: {done.stderr.strip()}"
            )
    return True
