"""Fixtures for the updaters that need a machine of their own."""

import shutil
from pathlib import Path

import pytest

from tests.support.small_disk import can_mount
from tests.unit.node.updaters.updater_harness import UPDATERS


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory that a module's machine shares with the host. Its `updaters` subdirectory has the updaters."""
    directory = tmp_path_factory.mktemp("shared")
    if not can_mount(directory):
        pytest.skip("needs the permission to mount")
    shutil.copytree(UPDATERS, directory / "updaters")
    return directory
