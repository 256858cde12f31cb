"""Finds registry credentials and CA certificates in the locations that podman and Docker use.

See containers-auth.json(5) and containers-certs.d(5).
"""

import base64
import json
import os
import ssl
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

from souverix.client.errors import BadInput
from souverix.trust.bounded_files import read_bounded

MAX_AUTH_FILE_BYTES = 1024 * 1024

#: A credential helper may wait for the user to unlock a keyring.
HELPER_TIMEOUT_S = 120.0


class RegistryCredentials(NamedTuple):
    """A user's registry credentials."""

    user: str
    secret: str
    #: Whether `secret` is an OAuth 2 refresh token rather than a password.
    is_token: bool = False

    def __repr__(self) -> str:
        return f"Login({self.user!r})"

    @property
    def basic_auth_header(self) -> str:
        """The Authorization header value for Basic authentication (RFC 7617)."""
        return f"Basic {base64.b64encode(f'{self.user}:{self.secret}'.encode()).decode()}"


def find_credentials(host: str, repository: str, auth_file: Path | None) -> RegistryCredentials | None:
    """Returns a repository's credentials from the first auth file that contains them. Raises BadInput or
    FilesUnusable.
    """
    for path in [auth_file] if auth_file else filter(os.path.isfile, _auth_files()):
        try:
            credentials = _lookup_credentials(json.loads(read_bounded(path, MAX_AUTH_FILE_BYTES)), host, repository)
        except (ValueError, TypeError, AttributeError) as error:
            raise BadInput(f"{path} is not a valid registry auth file", f"log in again: podman login {host}") from error
        if credentials:
            return credentials
    return None


def tls_context(host: str, ca_file: Path | None) -> ssl.SSLContext:
    """Returns a TLS context that trusts the system CAs and the registry's own CAs. Raises BadInput."""
    context = ssl.create_default_context()
    config_dirs = (_get_config_directory() / "containers", Path("/etc/containers"), Path("/etc/docker"))
    installed_ca_files = [path for root in config_dirs for path in (root / "certs.d" / host).glob("*.crt")]
    for path in [ca_file] if ca_file else installed_ca_files:
        try:
            context.load_verify_locations(path)
        except OSError as error:
            raise BadInput(f"failed to load PEM certificates from {path}: {error}") from error
    return context


def _get_config_directory() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")


def _auth_files() -> list[Path]:
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    default_directory = f"{runtime}/containers" if runtime else f"/run/containers/{os.getuid()}"
    return [
        Path(os.environ.get("REGISTRY_AUTH_FILE") or f"{default_directory}/auth.json"),
        _get_config_directory() / "containers" / "auth.json",
        Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json",
    ]


def _lookup_credentials(document: Any, host: str, repository: str) -> RegistryCredentials | None:
    if helper := document.get("credHelpers", {}).get(host):
        return _run_credential_helper(helper, host)
    entries = {_get_entry_scope(name): entry for name, entry in document.get("auths", {}).items()}
    scope = f"{host}/{repository}"
    while scope and scope not in entries:
        scope = scope.rpartition("/")[0]
    entry = entries.get(scope, {})
    user, _, password = base64.b64decode(entry.get("auth", "")).decode().partition(":")
    if token := entry.get("identitytoken"):
        return RegistryCredentials(user, token, is_token=True)
    if user:
        return RegistryCredentials(user, password)
    store = document.get("credsStore")
    return _run_credential_helper(store, host) if scope and store else None


def _get_entry_scope(name: str) -> str:
    """Returns the host or host/path that an auth file entry applies to. Legacy entries are URLs."""
    return name.partition("://")[2].partition("/")[0] or name


def _run_credential_helper(helper: str, server: str) -> RegistryCredentials | None:
    program = f"docker-credential-{helper}"
    try:
        result = subprocess.run(
            [program, "get"], input=server, capture_output=True, text=True, timeout=HELPER_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BadInput(f"credential helper {program} failed for {server}: {error}") from error
    if result.returncode:
        return None
    reply = json.loads(result.stdout)
    user = reply.get("Username", "")
    return RegistryCredentials(user, reply.get("Secret", ""), is_token=user == "<token>")
