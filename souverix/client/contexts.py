"""Contexts: controller addresses and client credentials, shared by the Python client and `souverixctl`."""

import getpass
import os
import re
import ssl
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import quote

from souverix.client.errors import BadInput
from souverix.client.reasons import AUDIT_METADATA
from souverix.client.time_fingerprint import TIME_FINGERPRINT
from souverix.formatting import parse_duration_ms
from souverix.inputs.secrets import decode_token
from souverix.inputs.text import InputError
lazy from souverix.inputs.toml import parse_toml

#: The environment variable that overrides the contexts file path, and the default path.
CONTEXTS_VARIABLE = "SOUVERIX_CONTEXTS"
CONTEXTS_FILE = "~/.config/souverix/contexts.toml"

#: String fields that environment variables can set, such as SOUVERIX_TOKEN_FILE. SOUVERIX_TIMEOUT is parsed separately.
_ENVIRONMENT_FIELDS = ("server", "principal", "tls", "cert", "key", "ca", "token_file", "server_name")

#: The file in a TLS directory that contains the time of the next renewal check, in seconds since the epoch.
SCHEDULE_FILE = ".next-renewal"

DEFAULT_TIMEOUT_S = 10

#: Explains the most likely reason for missing credentials. See `resolve_context`.
EXPLICIT_SERVER_HINT = "to use a context's credentials at another address, set both `context` and `server`"

# A controller has only a few replicas, so more addresses are a mistake.
MAX_ADDRESSES = 16
# Larger than any private key or any token that fits in gRPC metadata.
MAX_SECRET_BYTES = 64 * 1024

_ADDRESS = re.compile(r"(\S+):([1-9][0-9]{0,4})", re.ASCII)
_LOOPBACK = re.compile(r"localhost|127\.[0-9]+\.[0-9]+\.[0-9]+|\[?::1\]?")
_PRINCIPAL = re.compile(r"[a-z]+:[!-~]{1,128}")
# A JSON Web Token: three parts in base64url.
_TOKEN = re.compile(r"[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+")
# The TOML value types that are accepted for each field annotation.
_TYPES: Mapping[object, tuple[type, ...]] = {str: (str,), bool: (bool,), float: (int, float)}


@dataclass(frozen=True, slots=True)
class TlsMaterial:
    """The contents of a context's TLS files. Token authentication has no key or chain."""

    roots_pem: bytes
    key_pem: bytes | None = field(repr=False)
    chain_pem: bytes | None = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """Controller addresses and client credentials. Without TLS, only loopback addresses are allowed."""

    #: The controller's replica addresses: "HOST:PORT[,HOST:PORT…]".
    server: str = ""
    #: The caller identity when TLS is disabled, such as "user:alice". Defaults to "user:<login name>".
    principal: str = ""
    #: Directory with identity.pem and roots.pem, as created by `souverixctl pki issue`.
    tls: str = ""
    #: Whether the client renews the user certificate in `tls`. Disable it if another program does so.
    auto_renew: bool = True
    #: Alternative to `tls`: the certificate chain, private key and root CA files. Token authentication needs only `ca`.
    cert: str = ""
    key: str = ""
    ca: str = ""
    #: File in which the client saves its CA pins. Set it if the client cannot write next to the root CA file.
    ca_pins: str = ""
    #: File with an OIDC token. It is reread for every RPC to pick up refreshed tokens.
    token_file: str = ""
    #: An OIDC token, for applications that act on behalf of several users. Not allowed in the contexts file.
    token: str = field(default="", repr=False)
    #: DNS name to verify in the server certificate. Defaults to the domain that first answered at `server`.
    server_name: str = ""
    #: How long to wait for a response to start. Extended automatically on slow links. A value below the default also
    #: limits the time to connect.
    timeout_s: float = DEFAULT_TIMEOUT_S
    #: How long to retry while no replica is available. A failover takes several seconds.
    retry_for_s: float = 30
    #: Whether to fail reads that may be stale.
    current: bool = False
    #: The W3C traceparent to attach to RPCs.
    traceparent: str = ""
    #: The output of `souverix-controller restore --print-proof`, without which a restored controller grants no access.
    restore_proof: str = field(default="", repr=False)
    #: Whether to make writes that older controllers will not understand. Not allowed in the contexts file.
    allow_version_skew: bool = False

    @classmethod
    def load(cls, name: str = "", **overrides: Any) -> Self:
        """Returns the context that `souverixctl` would use with `--context name` and `overrides` as its options.

        See `resolve_context` for the precedence rules. Raises `BadInput` if the contexts file or an environment
        variable is invalid, or if no server is configured.
        """
        return cls(**resolve_context(name, overrides))

    def addresses(self) -> list[str]:
        """Parses and validates the server addresses. Raises BadInput."""
        addresses = [part.strip() for part in self.server.split(",") if part.strip()]
        if not 0 < len(addresses) <= MAX_ADDRESSES:
            raise BadInput(
                f"invalid number of server addresses: {len(addresses)}",
                f"specify between 1 and {MAX_ADDRESSES} addresses",
            )
        for address in addresses:
            match = _ADDRESS.fullmatch(address)
            if not match or int(match[2]) > 65535:
                raise BadInput(
                    f"invalid server address {address!r}: expected HOST:PORT",
                    "use a value such as 127.0.0.1:7400, or [::1]:7400 for IPv6",
                )
            if not (self.tls or self.ca or _LOOPBACK.fullmatch(match[1])):
                raise BadInput(
                    f"TLS is required to connect to the non-loopback address {address}",
                    "provide a certificate with `tls`, or run the command on the controller's host; "
                    + EXPLICIT_SERVER_HINT,
                )
        return list(dict.fromkeys(addresses))

    def tls_files(self) -> tuple[str, str, str]:
        """Returns the certificate chain, key and root CA paths. Unset paths are empty. Raises BadInput."""
        cert, key, ca = self.cert, self.key, self.ca
        if self.tls:
            if cert or key or ca:
                raise BadInput(
                    "`tls` cannot be combined with `cert`, `key` or `ca`",
                    "specify either the directory or the individual files",
                )
            cert = key = os.path.join(self.tls, "identity.pem")
            ca = os.path.join(self.tls, "roots.pem")
        return cert, key, ca

    def credentials(self) -> TlsMaterial | None:
        """Reads the TLS files. Returns None without TLS. Raises BadInput."""
        cert, key, ca = self.tls_files()
        if (self.token or self.token_file) and (cert or not ca):
            raise BadInput(
                "token authentication requires TLS and cannot be combined with a client certificate",
                "set `ca` to the root CA file, and remove `tls` and `cert`",
            )
        if not ca and self.server_name:
            raise BadInput("`server_name` requires TLS", "also set `tls` or `ca`")
        if not bool(cert) == bool(key) <= bool(ca):
            raise BadInput(
                "a client certificate requires `cert`, `key` and `ca`", "set all three options, or use `tls`"
            )
        if not ca:
            return None
        try:
            ssl_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            ssl_context.load_verify_locations(ca)
            if cert:
                try:
                    ssl_context.load_cert_chain(cert, key, password="")
                except ssl.SSLError:  # OpenSSL reads the file twice, and a renewal may have replaced it in between.
                    ssl_context.load_cert_chain(cert, key, password="")
            key_pem = _read_secret(key) if key else None
            chain = key_pem if cert == key else Path(cert).read_bytes()
            return TlsMaterial(Path(ca).read_bytes(), key_pem, chain)
        except OSError as error:
            files = ", ".join(dict.fromkeys(file for file in (cert, key, ca) if file))
            raise BadInput(f"{files}: {error}", "check the certificates with `souverixctl pki inspect DIR`") from error

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Builds the metadata for an RPC, including the current token. Raises BadInput."""
        principal = self.principal or f"user:{_login_name()}"
        if not _PRINCIPAL.fullmatch(principal):
            raise BadInput(
                f"{principal!r} is not a valid principal", "set `principal` to KIND:NAME, such as user:alice"
            )
        token = self.token or (_read_token(self.token_file) if self.token_file else "")
        pairs = (
            ("souverix-principal", principal),
            ("traceparent", self.traceparent),
            # "current" tells the controller to fail the read rather than return stale data.
            ("souverix-read", "current" if self.current else ""),
            ("authorization", f"Bearer {token}" if token else ""),
            ("souverix-restore-proof", quote(self.restore_proof.strip(), errors="replace")),
            ("souverix-allow-version-skew", "true" if self.allow_version_skew else ""),
            ("souverix-accept", "unchanged"),
            ("souverix-time-fingerprint", TIME_FINGERPRINT.get()),
            *AUDIT_METADATA.get(),
        )
        return tuple(pair for pair in pairs if pair[1])


class ContextsFile(NamedTuple):
    """The parsed contexts file."""

    path: Path
    #: The name of the default context, or an empty string.
    default: str
    #: The fields of each context, by context name.
    contexts: Mapping[str, dict[str, Any]]

    @classmethod
    def read(cls) -> Self:
        """Reads the file, treating a missing file as empty. Raises `BadInput` if it is unreadable or invalid."""
        path = Path(os.environ.get(CONTEXTS_VARIABLE) or CONTEXTS_FILE).expanduser()
        try:
            document = parse_toml(path.read_bytes())
            contexts = {name: dict(table) for name, table in dict(document.get("contexts", {})).items()}
        except FileNotFoundError:
            return cls(path, "", {})
        except (OSError, ValueError, TypeError) as error:
            raise BadInput(f"{path}: {error}", "see docs/reference/python-client.md for the file format") from error
        return cls(path, str(document.get("default", "")), contexts)

    def describe_missing(self, entry: str) -> str:
        """Returns an error message stating that `entry`, or the file itself, is missing."""
        if self.path.exists():
            return f"{self.path} has no {entry}"
        origin = f" ({CONTEXTS_VARIABLE})" if os.environ.get(CONTEXTS_VARIABLE) else ""
        return f"the contexts file {self.path}{origin} does not exist"

    def get_fields(self, name: str) -> dict[str, Any]:
        """Returns the fields of a context. Raises `BadInput` if it does not exist, or has an invalid field."""
        if name not in self.contexts:
            raise BadInput(
                self.describe_missing(f"context {name!r}"),
                f"available contexts: {', '.join(self.contexts) or 'none'}; add one with `souverixctl "
                "config set-context`",
            )
        types = {
            field.name: _TYPES[field.type]
            for field in fields(Context)
            if field.name not in ("token", "restore_proof", "allow_version_skew")
        }
        for entry, value in self.contexts[name].items():
            if not isinstance(value, types.get(entry, ())):
                raise BadInput(f"{self.path}: invalid context setting {entry} = {value!r}")
        return self.contexts[name]


def get_active_context_name(name: str = "") -> str:
    """Returns `name` if set, otherwise the context selected by the environment or the contexts file.

    Returns an empty string if no context is selected, or if SOUVERIX_SERVER overrides the default context. Raises
    `BadInput` if the file is invalid.
    """
    name = name or _read_env_variable("context")
    return name or ("" if _read_env_variable("server") else ContextsFile.read().default)


def resolve_context(name: str, overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the effective context fields. Raises `BadInput` if the configuration is invalid or has no server.

    The precedence rules are:

    1. `overrides` always take precedence.
    2. If `name` or SOUVERIX_CONTEXT selects a context, other SOUVERIX_* variables are ignored.
    3. Otherwise, environment variables override the default context.
    4. An explicit server disables the default context, so that its credentials are never sent to another server.
    """
    values = {"traceparent": os.environ.get("TRACEPARENT", "")}
    if name or _read_env_variable("context"):
        return values | ContextsFile.read().get_fields(get_active_context_name(name)) | dict(overrides)
    values |= _read_environment() | dict(overrides)
    if values.get("server"):
        return values
    file = ContextsFile.read()
    if not file.default:
        raise BadInput(
            f"no server address specified, and {file.describe_missing('default context')}",
            "set `server` or SOUVERIX_SERVER to an address such as 127.0.0.1:7400, or see `souverixctl config --help`",
        )
    return file.get_fields(file.default) | values


def _read_env_variable(field: str) -> str:
    return os.environ.get(f"SOUVERIX_{field.upper()}", "")


def _read_environment() -> dict[str, Any]:
    """Returns the fields that environment variables set. Raises `BadInput`."""
    values: dict[str, Any] = {
        field: _read_env_variable(field) for field in _ENVIRONMENT_FIELDS if _read_env_variable(field)
    }
    if timeout := _read_env_variable("timeout"):
        milliseconds = parse_duration_ms(timeout.strip().lower())
        if milliseconds is None:
            raise BadInput(f"invalid duration {timeout!r} in SOUVERIX_TIMEOUT", "use a value such as 30s")
        values["timeout_s"] = milliseconds / 1000
    return values


def _read_secret(file: str) -> bytes:
    """Reads a secret file, which must not be world-readable or world-writable. Raises BadInput, OSError."""
    with open(file, "rb") as stream:
        if os.fstat(stream.fileno()).st_mode & (stat.S_IROTH | stat.S_IWOTH):
            raise BadInput(f"{file} is accessible to all users on this host", f"chmod 600 {file}")
        return stream.read(MAX_SECRET_BYTES)


def _read_token(file: str) -> str:
    try:
        token = decode_token(_read_secret(file))
    except OSError as error:
        raise BadInput(f"{file}: {error.strerror}", "specify the token file created by your OIDC login") from error
    except InputError as error:
        raise BadInput(f"{file}: {error}") from error
    if not _TOKEN.fullmatch(token):
        raise BadInput(
            f"{file} does not contain a valid JWT", "the file must contain only the token: HEADER.CLAIMS.SIGNATURE"
        )
    return token


def _login_name() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError) as error:  # The UID has no entry in the password database.
        raise BadInput(
            "failed to determine your login name", "set `principal` to a value such as user:alice"
        ) from error
