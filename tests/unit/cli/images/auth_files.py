"""Writes the credential files of container tools."""

import json
from pathlib import Path
from typing import Any

from souverix.cli.images.credentials import RegistryCredentials

ALICE = RegistryCredentials("alice", "secret")


def auth_entry(login: RegistryCredentials) -> dict[str, str]:
    return {"auth": login.basic_auth_header.removeprefix("Basic ")}


def write_auth_file(path: Path, document: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document))
    return path
