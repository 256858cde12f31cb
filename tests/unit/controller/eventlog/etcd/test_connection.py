from __future__ import annotations

import pytest

from controller.eventlog.etcd.connection import require_safe_version
from controller.eventlog.etcd.errors import LossyVersion


@pytest.mark.parametrize("version", ["3.5.0", "3.5.1", "3.5.2", "3.5.2+git"])
def test_versions_that_lose_data_are_refused(version: str) -> None:
    with pytest.raises(LossyVersion, match=r"install 3\.5\.3 or newer"):
        require_safe_version(version)


@pytest.mark.parametrize("version", ["3.4.23", "3.4.99", "3.5.3", "3.5.30", "3.6.0"])
def test_versions_before_and_after_are_taken(version: str) -> None:
    require_safe_version(version)
