"""A controller knows its version even if it can no longer read its installation, as after dropping root privileges."""

from importlib import metadata

import pytest

from souverix.v1.controller_pb2 import GetStatusRequest
from tests.fleet.fleet import Fleet


def test_a_controller_starts_without_access_to_its_package_metadata(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = metadata.version("souverix-control-plane")
    monkeypatch.setattr(metadata.Distribution, "discover", lambda **_: iter(()))
    fleet.root.restart()
    assert fleet.root.api.GetStatus(GetStatusRequest()).version == installed
