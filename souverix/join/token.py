"""The full join token, DOMAIN.ID.SECRET.DETAILS, which contains everything needed to join.

The controller checks the first three parts. DETAILS encodes the controller's addresses, domain path, CA generations
and root CA fingerprint. It is unsigned, because an attacker who can modify a token could also replace the whole token.
"""

import base64
import re
from dataclasses import dataclass, field
from typing import IO

import click
from google.protobuf.message import DecodeError

from souverix.agent.v1 import join_pb2
from souverix.inputs.secrets import decode_token
from souverix.inputs.text import InputError
from souverix.join.errors import JoinRejected
from souverix.settings.addresses import parse_host
from souverix.settings.options import combined, option
from souverix.typed_values import ID_PATTERN
from souverix.v1 import enrollment_pb2

#: Maximum number of bytes read from a token or join request file. A token for 16 replicas can have 12,000.
MAX_FILE_BYTES = 32 * 1024

_TOKEN = re.compile(rf"({ID_PATTERN}\.{ID_PATTERN}\.[0-9a-f]{{64}})\.([A-Za-z0-9_-]+)")

#: The command that accepts each kind of token.
COMMANDS = {
    enrollment_pb2.ENROLLMENT_KIND_NODE: "souverix-node join",
    enrollment_pb2.ENROLLMENT_KIND_RELAY: "souverix-node enroll",
    enrollment_pb2.ENROLLMENT_KIND_CONTROLLER: "souverix-controller join",
    enrollment_pb2.ENROLLMENT_KIND_REPLICA: "souverix-controller join",
    enrollment_pb2.ENROLLMENT_KIND_USER: "souverixctl auth join",
}

#: The TOKEN argument and the --token-file option. `read_token_options` reads their values.
token_options = combined(
    click.argument("token", default=""),
    option(
        "--token-file FILE",
        "Read the token from FILE, or - for standard input. A TOKEN on the command line is visible "
        "to other local users.",
        type=click.File("rb"),
    ),
)


@dataclass(frozen=True, slots=True)
class Token:
    """A full join token."""

    #: DOMAIN.ID.SECRET.
    secret: str = field(repr=False)
    details: join_pb2.JoinTokenDetails

    @property
    def domain(self) -> str:
        """The domain whose controller issued the token."""
        return self.secret.partition(".")[0]

    @property
    def text(self) -> str:
        """The token encoded as a single string."""
        encoded_details = base64.urlsafe_b64encode(self.details.SerializeToString())
        return f"{self.secret}.{encoded_details.decode().rstrip('=')}"

    def require_kind(self, *kinds: enrollment_pb2.EnrollmentKind) -> None:
        """Raises `JoinRejected` unless the token is of one of these kinds."""
        if self.details.kind not in kinds:
            command = COMMANDS.get(self.details.kind)
            advice = f"use it with `{command}`" if command else "it requires a newer version of Souverix"
            raise JoinRejected(f"wrong token type for this command; {advice}")


def find_token(text: str) -> Token | None:
    """Returns the first full token in `text`, or None. Raises `JoinRejected` if the token is corrupt."""
    match = next(filter(None, map(_TOKEN.fullmatch, text.split())), None)
    if match is None:
        return None
    corrupt_error = JoinRejected("the token is truncated or corrupt; check that it was copied completely")
    try:
        details = join_pb2.JoinTokenDetails.FromString(base64.urlsafe_b64decode(match[2] + "=="))
    except (ValueError, DecodeError) as error:
        raise corrupt_error from error
    token = Token(match[1], details)
    addresses = (details.addresses, details.enrollment_addresses)
    if (
        details.path[-1:] != [token.domain]
        or not re.fullmatch(r"([A-Za-z0-9][A-Za-z0-9._-]*)?", details.name)
        or not all(group and all(map(parse_host, group)) for group in addresses)
    ):
        raise corrupt_error
    return token


def read_token_file(file: IO[bytes]) -> str:
    """Returns the text of a token or join request file. Raises `JoinRejected`."""
    try:
        return decode_token(file.read(MAX_FILE_BYTES))
    except InputError as error:
        raise JoinRejected(f"{getattr(file, 'name', 'standard input')}: {error}") from error


def read_token_options(text: str, file: IO[bytes] | None) -> Token:
    """Reads the token passed through `token_options`. Raises `JoinRejected`, `click.UsageError`."""
    if bool(text) == (file is not None):
        raise click.UsageError("specify exactly one of TOKEN and --token-file")
    token = find_token(read_token_file(file) if file is not None else text)
    if token is None:
        raise JoinRejected(
            "invalid token: expected DOMAIN.ID.SECRET.DETAILS, as printed by `souverixctl create "
            "token`; check that it was copied completely"
        )
    return token
