"""Where the controllers are, and how the caller proves its identity. The client and `souverixctl` both read it here."""

from __future__ import annotations

import getpass
import os
import re
import ssl
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, NamedTuple, Self

import grpc

from souverix.client.errors import BadInput
from souverix.client.reasons import STATED
from souverix.formatting import duration_ms

#: Environment variable with the path of the file with contexts, and the path without it.
CONTEXTS_VARIABLE = "SOUVERIX_CONTEXTS"
CONTEXTS_FILE = "~/.config/souverix/contexts.toml"

#: Fields that an environment variable sets, such as SOUVERIX_TOKEN_FILE. SOUVERIX_TIMEOUT is a duration.
_ENVIRONMENT_FIELDS = (
    "server",
    "principal",
    "tls",
    "cert",
    "key",
    "ca",
    "token_file",
    "server_name",
)

DEFAULT_TIMEOUT_S = 10

# A controller has only a few replicas, so more addresses are a mistake.
MAX_ADDRESSES = 16
# Larger than any key, and than any token that gRPC transports.
MAX_SECRET_BYTES = 64 * 1024

_ADDRESS = re.compile(r"(\S+):([1-9][0-9]{0,4})", re.ASCII)
_LOOPBACK = re.compile(r"localhost|127\.[0-9]+\.[0-9]+\.[0-9]+|\[?::1\]?")
_PRINCIPAL = re.compile(r"[a-z]+:[!-~]{1,128}")
# A JSON Web Token: three parts in base64url.
_TOKEN = re.compile(r"[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+")
# What the file may contain for a field with this annotation.
_TYPES: Mapping[object, tuple[type, ...]] = {"str": (str,), "bool": (bool,), "float": (int, float)}


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """Addresses and credentials. Without TLS, only addresses of this host are allowed."""

    #: Addresses of the replicas of one controller: "HOST:PORT[,HOST:PORT…]".
    server: str = ""
    #: The caller's name without TLS, such as "user:alice". Empty: "user:" and the login name.
    principal: str = ""
    #: Directory with identity.pem and roots.pem, as `souverixctl pki issue` creates them.
    tls: str = ""
    #: Single files instead of `tls`: certificate chain, private key, trusted roots. For a token, only `ca` is needed.
    cert: str = ""
    key: str = ""
    ca: str = ""
    #: File with the token of an OpenID provider. It is read at each call, so that a renewed token is used.
    token_file: str = ""
    #: The token itself, for programs that act for several people. The file of contexts cannot contain it.
    token: str = field(default="", repr=False)
    #: DNS name that the server must prove. Empty: the host in `server`.
    server_name: str = ""
    #: Longest wait until an answer begins. What a slow link needs is added. Below the default, it also limits
    #: connecting.
    timeout_s: float = DEFAULT_TIMEOUT_S
    #: For how long a call is repeated while no replica can answer it. A fail-over takes some seconds.
    retry_for_s: float = 30
    #: True: refuse reads whose answer may be old.
    current: bool = False
    #: The trace to which the calls belong, as a W3C traceparent.
    traceparent: str = ""

    @classmethod
    def load(cls, name: str = "", **overrides: Any) -> Self:
        """Returns the context that `souverixctl` would use with `--context name` and `overrides` as its options.

        `resolve_context` has the precedence. Raises `BadInput` if the file or a variable is invalid, or if nothing
        names a server.
        """
        return cls(**resolve_context(name, overrides))

    def addresses(self) -> list[str]:
        """Returns the addresses. Raises BadInput."""
        addresses = [part.strip() for part in self.server.split(",") if part.strip()]
        if not 0 < len(addresses) <= MAX_ADDRESSES:
            raise BadInput(
                f"{len(addresses)} server addresses are given", f"give 1 to {MAX_ADDRESSES}"
            )
        for address in addresses:
            parts = _ADDRESS.fullmatch(address)
            if not parts or int(parts[2]) > 65535:
                raise BadInput(
                    f"{address!r} is not HOST:PORT",
                    "write it like 127.0.0.1:7400, or [::1]:7400 for IPv6",
                )
            if not (self.tls or self.ca or _LOOPBACK.fullmatch(parts[1])):
                raise BadInput(
                    f"{address} is not on this host, and connections to other hosts need TLS",
                    "give a certificate with `tls`, or run this program on the controller's host",
                )
        return list(dict.fromkeys(addresses))

    def tls_files(self) -> tuple[str, str, str]:
        """Returns the paths of certificate chain, key and roots; empty for absent ones. Raises BadInput."""
        cert, key, ca = self.cert, self.key, self.ca
        if self.tls:
            if cert or key or ca:
                raise BadInput(
                    "`tls` cannot be combined with `cert`, `key` or `ca`",
                    "give either the directory or the single files",
                )
            cert = key = os.path.join(self.tls, "identity.pem")
            ca = os.path.join(self.tls, "roots.pem")
        return cert, key, ca

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Reads the TLS files. Returns None without TLS. Raises BadInput."""
        cert, key, ca = self.tls_files()
        if (self.token or self.token_file) and (cert or not ca):
            raise BadInput(
                "a token needs TLS, and cannot be combined with a certificate",
                "give `ca` with the trusted roots, and remove `tls` and `cert`",
            )
        if not ca and self.server_name:
            raise BadInput("`server_name` works only with TLS", "give `tls` or `ca`, too")
        if not bool(cert) == bool(key) <= bool(ca):
            raise BadInput(
                "a client certificate needs all of `cert`, `key` and `ca`",
                "give all three, or `tls`",
            )
        if not ca:
            return None
        try:
            check = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            check.load_verify_locations(ca)
            if cert:
                try:
                    check.load_cert_chain(cert, key, password="")
                except (
                    ssl.SSLError
                ):  # It reads twice, and a renewal may have replaced the file in between.
                    check.load_cert_chain(cert, key, password="")
            secret = _read_secret(key) if key else None
            chain = secret if cert == key else Path(cert).read_bytes()
            return grpc.ssl_channel_credentials(Path(ca).read_bytes(), secret, chain)
        except OSError as error:
            files = ", ".join(dict.fromkeys(file for file in (cert, key, ca) if file))
            raise BadInput(
                f"{files}: {error}", "`souverixctl pki inspect DIR` shows the certificates"
            ) from error

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Returns the metadata of a call, with the present token. Raises BadInput."""
        principal = self.principal or f"user:{_login_name()}"
        if not _PRINCIPAL.fullmatch(principal):
            raise BadInput(
                f"{principal!r} is not a valid principal",
                "write `principal` as KIND:NAME, such as user:alice",
            )
        token = self.token or (_read_token(self.token_file) if self.token_file else "")
        pairs = (
            ("souverix-principal", principal),
            ("traceparent", self.traceparent),
            # "current" means: refuse the read rather than return an old answer.
            ("souverix-read", "current" if self.current else ""),
            ("authorization", f"Bearer {token}" if token else ""),
            *STATED.get(),
        )
        return tuple(pair for pair in pairs if pair[1])


class ContextsFile(NamedTuple):
    """The file with contexts."""

    path: Path
    #: The context to use if nothing else names one, or empty.
    default: str
    #: The fields of each context, by its name.
    contexts: Mapping[str, dict[str, Any]]

    @classmethod
    def read(cls) -> Self:
        """Reads the file. One that does not exist has no contexts. Raises `BadInput` if it is unreadable or invalid."""
        import tomllib  # Not at the top: a run with a server in its options or variables reads no file.

        path = Path(os.environ.get(CONTEXTS_VARIABLE) or CONTEXTS_FILE).expanduser()
        try:
            document = tomllib.loads(path.read_text(encoding="utf-8"))
            contexts = {
                name: dict(each) for name, each in dict(document.get("contexts", {})).items()
            }
        except FileNotFoundError:
            return cls(path, "", {})
        except (OSError, ValueError, TypeError) as error:
            raise BadInput(
                f"{path}: {error}", "write the file as in docs/use/api.md"
            ) from error
        return cls(path, str(document.get("default", "")), contexts)

    def describe_lack(self, entry: str) -> str:
        """Says that the file has no such entry, or that the file itself is missing."""
        if self.path.exists():
            return f"{self.path} has no {entry}"
        named = f" ({CONTEXTS_VARIABLE})" if os.environ.get(CONTEXTS_VARIABLE) else ""
        return f"the contexts file {self.path}{named} does not exist"

    def fields_of(self, name: str) -> dict[str, Any]:
        """Returns the fields of a context. Raises `BadInput` if it does not exist, or has an invalid field."""
        if name not in self.contexts:
            raise BadInput(
                self.describe_lack(f"context {name!r}"),
                f"it has: {', '.join(self.contexts) or 'none'}; `souverixctl config set-context` adds one",
            )
        types = {
            field.name: _TYPES[field.type] for field in fields(Context) if field.name != "token"
        }
        for entry, value in self.contexts[name].items():
            if not isinstance(value, types.get(entry, ())):
                raise BadInput(f"{self.path}: {entry} = {value!r} is not valid in a context")
        return self.contexts[name]


def context_in_use(name: str = "") -> str:
    """Returns `name`, or the context that the environment or the file chooses. It is empty if there is none, or if
    SOUVERIX_SERVER takes its place. Raises `BadInput` if the file is invalid.
    """
    name = name or _variable("context")
    return name or ("" if _variable("server") else ContextsFile.read().default)


def resolve_context(name: str, overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of the context to use. Raises `BadInput` like `Context.load`.

    `overrides` always win. A context that `name` or SOUVERIX_CONTEXT names is used without the other variables.
    Otherwise the variables override the file's default context. If they or `overrides` name a server, the default
    context is not used at all, so that its credentials never go to another server.
    """
    given = {"traceparent": os.environ.get("TRACEPARENT", "")}
    if name or _variable("context"):
        return given | ContextsFile.read().fields_of(context_in_use(name)) | dict(overrides)
    given |= _environment() | dict(overrides)
    if given.get("server"):
        return given
    file = ContextsFile.read()
    if not file.default:
        raise BadInput(
            f"no server address is given, and {file.describe_lack('default context')}",
            "give `server`, such as 127.0.0.1:7400, set SOUVERIX_SERVER, or see `souverixctl config --help`",
        )
    return file.fields_of(file.default) | given


def _variable(field: str) -> str:
    return os.environ.get(f"SOUVERIX_{field.upper()}", "")


def _environment() -> dict[str, Any]:
    """Returns the fields that environment variables set. Raises `BadInput`."""
    found: dict[str, Any] = {
        field: _variable(field) for field in _ENVIRONMENT_FIELDS if _variable(field)
    }
    if timeout := _variable("timeout"):
        milliseconds = duration_ms(timeout.strip().lower())
        if milliseconds is None:
            raise BadInput(
                f"SOUVERIX_TIMEOUT is {timeout!r}, which is not a duration", "write it like 30s"
            )
        found["timeout_s"] = milliseconds / 1000
    return found


def _read_secret(file: str) -> bytes:
    """Reads a file that only its owner may read. Raises BadInput, OSError."""
    with open(file, "rb") as opened:
        if os.fstat(opened.fileno()).st_mode & (stat.S_IROTH | stat.S_IWOTH):
            raise BadInput(f"every user of this host can access {file}", f"chmod 600 {file}")
        return opened.read(MAX_SECRET_BYTES)


def _read_token(file: str) -> str:
    try:
        token = _read_secret(file).decode(errors="replace").strip()
    except OSError as error:
        raise BadInput(
            f"{file}: {error.strerror}", "give the file that the login at your provider wrote"
        ) from error
    if not _TOKEN.fullmatch(token):
        raise BadInput(
            f"{file} does not contain a token",
            "the file must contain only the token: HEADER.CLAIMS.SIGNATURE",
        )
    return token


def _login_name() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError) as error:  # a user id without an entry in the password database
        raise BadInput(
            "the login name is unknown", "give `principal`, such as user:alice"
        ) from error
