"""A user who has no logins and no proxy."""

import os
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def _new_user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / name))
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name == "REGISTRY_AUTH_FILE":
            monkeypatch.delenv(name)
