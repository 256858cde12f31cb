"""Finds the login and the authorities of a registry where podman and Docker keep them.

The sources are containers-auth.json(5) and containers-certs.d(5).
"""

from __future__ import annotations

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

#: A helper may wait for its user to unlock a key ring.
HELPER_TIMEOUT_S = 120.0


class Login(NamedTuple):
    """What a user has for a registry."""

    user: str
    secret: str
    #: True: the secret is a refresh token of OAuth 2, not a password.
    is_token: bool = False

    def __repr__(self) -> str:
        return f"Login({self.user!r})"

    @property
    def basic(self) -> str:
        """The value of the header Authorization (RFC 7617)."""
        return f"Basic {base64.b64encode(f'{self.user}:{self.secret}'.encode()).decode()}"


def find_login(host: str, repository: str, auth_file: Path | None) -> Login | None:
    """Returns the login from the first file that has one for a repository. Raises BadInput and FilesUnusable."""
    for path in [auth_file] if auth_file else filter(os.path.isfile, _auth_files()):
        try:
            login = _login_in(json.loads(read_bounded(path, MAX_AUTH_FILE_BYTES)), host, repository)
        except (ValueError, TypeError, AttributeError) as error:
            raise BadInput(
                f"{path} is not a valid file of logins", f"log in again: podman login {host}"
            ) from error
        if login:
            return login
    return None


def tls_context(host: str, ca_file: Path | None) -> ssl.SSLContext:
    """Returns a context that trusts the system's authorities, and those for this registry. Raises BadInput."""
    context = ssl.create_default_context()
    roots = (_config_home() / "containers", Path("/etc/containers"), Path("/etc/docker"))
    installed = [path for root in roots for path in (root / "certs.d" / host).glob("*.crt")]
    for path in [ca_file] if ca_file else installed:
        try:
            context.load_verify_locations(path)
        except OSError as error:
            raise BadInput(f"{path} has no readable certificates in PEM: {error}") from error
    return context


def _config_home() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")


def _auth_files() -> list[Path]:
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    default = f"{runtime}/containers" if runtime else f"/run/containers/{os.getuid()}"
    return [
        Path(os.environ.get("REGISTRY_AUTH_FILE") or f"{default}/auth.json"),
        _config_home() / "containers" / "auth.json",
        Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json",
    ]


def _login_in(document: Any, host: str, repository: str) -> Login | None:
    if helper := document.get("credHelpers", {}).get(host):
        return _ask_helper(helper, host)
    entries = {_scope(name): entry for name, entry in document.get("auths", {}).items()}
    scope = f"{host}/{repository}"
    while scope and scope not in entries:
        scope = scope.rpartition("/")[0]
    entry = entries.get(scope, {})
    user, _, password = base64.b64decode(entry.get("auth", "")).decode().partition(":")
    if token := entry.get("identitytoken"):
        return Login(user, token, is_token=True)
    if user:
        return Login(user, password)
    store = document.get("credsStore")
    return _ask_helper(store, host) if scope and store else None


def _scope(name: str) -> str:
    """Returns the host, or the host and path, that an entry is for. Older entries are URLs."""
    return name.partition("://")[2].partition("/")[0] or name


def _ask_helper(helper: str, server: str) -> Login | None:
    program = f"docker-credential-{helper}"
    try:
        done = subprocess.run(
            [program, "get"],
            input=server,
            capture_output=True,
            text=True,
            timeout=HELPER_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BadInput(f"{program} has the login for {server}, but failed: {error}") from error
    if done.returncode:
        return None
    reply = json.loads(done.stdout)
    user = reply.get("Username", "")
    return Login(user, reply.get("Secret", ""), is_token=user == "<token>")
