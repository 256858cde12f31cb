"""The full token, which is all that a newcomer needs: DOMAIN.ID.SECRET.DETAILS.

The first three parts are what the controller checks. The details say where it is, and how to recognise it. They are not
signed: whoever can change a token can replace it.
"""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass, field
from typing import IO

import click
from google.protobuf.message import DecodeError

from souverix.agent.v1 import join_pb2
from souverix.join.errors import JoinRefused
from souverix.settings.addresses import host_of
from souverix.settings.options import combined, option
from souverix.v1 import enrollment_pb2

#: Most characters that are read of a file. A token with the long names of 16 replicas has 12,000.
MAX_FILE_CHARACTERS = 16 * 1024

_ID = "[a-z0-9-]{1,63}"
_TOKEN = re.compile(rf"({_ID}\.{_ID}\.[0-9a-f]{{64}})\.([A-Za-z0-9_-]+)")

#: The command that takes each kind of token.
COMMANDS = {
    enrollment_pb2.ENROLLMENT_KIND_NODE: "souverix-node join",
    enrollment_pb2.ENROLLMENT_KIND_RELAY: "souverix-node enroll",
    enrollment_pb2.ENROLLMENT_KIND_CONTROLLER: "souverix-controller join",
    enrollment_pb2.ENROLLMENT_KIND_REPLICA: "souverix-controller join",
    enrollment_pb2.ENROLLMENT_KIND_USER: "souverixctl auth join",
}

#: The two ways to give a token to a command; `given_token` reads them.
token_options = combined(
    click.argument("token", default=""),
    option(
        "--token-file FILE",
        "File with the token, or - for standard input. Others on this machine can see a TOKEN on the command line.",
        type=click.File(errors="replace"),
    ),
)


@dataclass(frozen=True, slots=True)
class Token:
    """A full token."""

    #: DOMAIN.ID.SECRET.
    secret: str = field(repr=False)
    details: join_pb2.JoinTokenDetails

    @property
    def domain(self) -> str:
        """The domain whose controller has made the token."""
        return self.secret.partition(".")[0]

    @property
    def text(self) -> str:
        """The token as one word."""
        encoded = base64.urlsafe_b64encode(self.details.SerializeToString())
        return f"{self.secret}.{encoded.decode().rstrip('=')}"

    def require(self, *kinds: enrollment_pb2.EnrollmentKind) -> None:
        """Raises `JoinRefused` unless the token is of one of these kinds."""
        if self.details.kind not in kinds:
            command = COMMANDS.get(self.details.kind)
            advice = f"give it to `{command}`" if command else "it needs a later release"
            raise JoinRefused(f"the token is not for this command: {advice}")


def find_token(text: str) -> Token | None:
    """Returns the full token among the words of a text, if there is one. Raises `JoinRefused` if it is damaged."""
    parts = next(filter(None, map(_TOKEN.fullmatch, text.split())), None)
    if parts is None:
        return None
    damaged = JoinRefused("the end of the token is damaged; was all of it copied?")
    try:
        details = join_pb2.JoinTokenDetails.FromString(base64.urlsafe_b64decode(parts[2] + "=="))
    except (ValueError, DecodeError) as error:
        raise damaged from error
    token = Token(parts[1], details)
    addresses = (details.addresses, details.enrollment_addresses)
    if (
        details.path[-1:] != [token.domain]
        or not re.fullmatch(r"([A-Za-z0-9][A-Za-z0-9._-]*)?", details.name)
        or not all(each and all(map(host_of, each)) for each in addresses)
    ):
        raise damaged
    return token


def given_token(text: str, file: IO[str] | None) -> Token:
    """Returns the token that `token_options` have taken. Raises `JoinRefused`, `click.UsageError`."""
    if bool(text) == (file is not None):
        raise click.UsageError("give either TOKEN or its file")
    token = find_token(file.read(MAX_FILE_CHARACTERS) if file is not None else text)
    if token is None:
        raise JoinRefused(
            "this is no full token (DOMAIN.ID.SECRET.DETAILS), as `souverixctl create token` makes it; was all of it "
            "copied?"
        )
    return token
