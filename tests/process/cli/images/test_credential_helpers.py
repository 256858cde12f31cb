"""Registry logins that come from credential helper programs."""

import os
from pathlib import Path
from typing import Any

import pytest

from souverix.cli.images.credentials import RegistryCredentials, find_credentials
from tests.unit.cli.images.auth_files import write_auth_file


@pytest.mark.parametrize(
    "document", [{"credHelpers": {"a.example": "ring"}}, {"credsStore": "ring", "auths": {"a.example": {}}}]
)
def test_credential_helper_is_invoked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, document: Any) -> None:
    helper = tmp_path / "docker-credential-ring"
    helper.write_text("""#!/bin/sh\nprintf '{"Username": "%s", "Secret": "%s"}' "$1" "$(cat)"\n""")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert find_credentials(
        "a.example", "app", write_auth_file(tmp_path / "auth.json", document)
    ) == RegistryCredentials("get", "a.example")
