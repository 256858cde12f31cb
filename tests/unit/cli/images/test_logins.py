"""Reading registry credentials stored by Podman and Docker."""

from pathlib import Path
from typing import Any

import pytest

from souverix.cli.images.credentials import RegistryCredentials, find_credentials
from souverix.client.errors import BadInput
from tests.unit.cli.images.auth_files import ALICE, auth_entry, write_auth_file


def test_first_file_and_longest_path_take_precedence(tmp_path: Path) -> None:
    team, docker = RegistryCredentials("team", "with:colon"), RegistryCredentials("docker", "x")
    podman = {"a.example": auth_entry(ALICE), "a.example/team": auth_entry(team)}
    write_auth_file(tmp_path / "XDG_RUNTIME_DIR/containers/auth.json", {"auths": podman})
    urls = ("https://b.example/v2/", "a.example")
    write_auth_file(tmp_path / "DOCKER_CONFIG/config.json", {"auths": dict.fromkeys(urls, auth_entry(docker))})
    assert find_credentials("a.example", "team/app", None) == team
    assert find_credentials("a.example", "teammate/app", None) == ALICE
    assert find_credentials("b.example", "app", None) == docker
    assert find_credentials("a.example:5000", "app", None) is None


@pytest.mark.parametrize("document", [[], {"auths": []}, {"auths": {"a.example": {"auth": "x"}}}])
def test_corrupt_file_is_reported(tmp_path: Path, document: Any) -> None:
    with pytest.raises(BadInput, match="is not a valid registry auth file"):
        find_credentials("a.example", "app", write_auth_file(tmp_path / "auth.json", document))
