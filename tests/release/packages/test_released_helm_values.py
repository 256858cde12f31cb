"""The Helm chart renders a release's values files into the same objects as that release's chart did."""

from pathlib import Path

import pytest

from tests.conftest import find_program
from tests.process.released_files import helm
from tests.process.released_files.recording import RELEASES, Recording, get_archive


@pytest.mark.parametrize("release", RELEASES)
def test_values_keep_their_meaning(release: str, tmp_path: Path) -> None:
    recording = Recording(tmp_path / "files", tmp_path / "unused")
    recording.unpack(get_archive(release))

    recording.assert_same_values(helm.NAME, helm.render(recording, find_program("helm")))
