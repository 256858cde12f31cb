"""The tests in this directory run once for each recorded release."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.fleet import Fleet
from tests.process.released_files.federation import load_fleet
from tests.process.released_files.recording import RELEASES, Recording, get_archive


@pytest.fixture(params=RELEASES)
def recording(request: pytest.FixtureRequest, tmp_path: Path, tmpfs_path: Path) -> Recording:
    """A private copy of a release's files."""
    recording = Recording(tmp_path / "files", tmpfs_path)
    recording.unpack(get_archive(request.param))
    return recording


@pytest.fixture
def fleet(recording: Recording) -> Iterator[Fleet]:
    """The recorded federation on the virtual clock. Its root controller is not running yet."""
    with load_fleet(recording) as fleet:
        yield fleet
