"""Starts the systemd service after a successful join."""

import subprocess
from pathlib import Path

from souverix.join.errors import JoinRejected

#: The configuration directory used by the packaged systemd units.
SETTINGS_DIRECTORY = Path("/etc/souverix")

#: This directory exists if systemd is running (sd_booted(3)).
_SYSTEMD = Path("/run/systemd/system")


def is_systemd_managed(settings: Path) -> bool:
    """Returns whether systemd is running and the `settings` file is in the packaged units' configuration directory."""
    return settings.absolute().parent == SETTINGS_DIRECTORY and _SYSTEMD.is_dir()


def start_service(unit: str, settings: Path, *, restart: bool = False) -> bool:
    """Enables and starts a systemd unit.

    Returns False if systemd is not running or the unit would not read the `settings` file. Raises `JoinRejected` if
    systemctl fails.
    """
    if not is_systemd_managed(settings):
        return False
    for verb in ("enable", "restart" if restart else "start"):
        result = subprocess.run(["systemctl", verb, unit], capture_output=True, text=True, check=False)
        if result.returncode:
            raise JoinRejected(f"wrote {settings}, but `systemctl {verb} {unit}` failed: {result.stderr.strip()}")
    return True
