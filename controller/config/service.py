"""Finds the system service that uses a configuration file."""

import contextlib
from pathlib import Path

from controller.config.file import load_config
from controller.config.sections import ConfigError
from souverix.diagnosis.service import Service


def find_service(path: Path) -> Service:
    """Returns the unit, user and environment of the replica that uses the configuration file at `path`."""
    data_dir = None
    with contextlib.suppress(ConfigError):
        data_dir = load_config(path).controller.data_dir
    return Service.find(f"souverix-controller@{path.stem}.service", path, data_dir)
