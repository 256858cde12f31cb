"""Loads the full archive of each release into an in-process fleet."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.released_data.full.archive import RELEASES, get_archive_path, unpack
from tests.fleet.released_data.full.federation import Federation, simulate


@pytest.fixture(params=RELEASES)
def archive(request: pytest.FixtureRequest) -> Path:
    return get_archive_path(request.param)


@pytest.fixture
def federation(archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Federation]:
    """The stopped federation. Its controllers on etcd cannot start here."""
    unpack(archive, tmp_path)
    with simulate(tmp_path, monkeypatch) as federation:
        federation.load()
        yield federation
