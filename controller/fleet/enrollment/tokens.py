"""One-time tokens for enrollment.

A token has the form DOMAIN.ID.SECRET. The log holds only a hash of the secret. The secret has 256 random bits, so a
hash without a salt reveals nothing.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from typing import NamedTuple

from controller.fleet.enrollment.errors import EnrollmentRefused
from controller.fleet.facts import Facts, resource_name
from federation.events.aspects import JOIN_TOKEN
from souverix.internal.v1 import facts_pb2
from souverix.v1 import enrollment_pb2

#: The kind of subject, and its part of the resource name.
COLLECTION = "join-tokens"

#: Length of the secret, and of a generated id.
SECRET_BYTES = 32
ID_BYTES = 5

#: Longest and default lifetime of a token. Tokens should not live long, because they remain in mails and notes.
MAX_LIFE_MS = 30 * 86_400_000
DEFAULT_LIFE_MS = 86_400_000

#: Most open tokens of one domain: enough for the machines of a site. More can be made once these are used.
MAX_OPEN = 10_000

_TOKEN_PATTERN = re.compile(r"([a-z0-9-]{1,63})\.([a-z0-9-]{1,63})\.([0-9a-f]{64})")

Record = facts_pb2.JoinTokenRecord


class PresentedToken(NamedTuple):
    """A token as presented by a machine."""

    domain: str
    id: str
    secret_hash: bytes

    @property
    def subject(self) -> str:
        """The subject of the token's facts."""
        return f"{COLLECTION}/{self.id}"


def format_token(domain: str, token_id: str, secret: bytes) -> str:
    """Returns the text of a token."""
    return f"{domain}.{token_id}.{secret.hex()}"


def hash_of(secret: bytes) -> bytes:
    """Returns the hash of a secret, which is what the log holds."""
    return hashlib.sha256(secret).digest()


def read(text: str) -> PresentedToken:
    """Parses the text of a token. Raises `EnrollmentRefused` if it does not have the right form."""
    match = _TOKEN_PATTERN.fullmatch(text)
    if match is None:
        raise EnrollmentRefused(
            "JOIN_TOKEN_UNKNOWN",
            "the token is not of the form DOMAIN.ID.SECRET; was all of it copied?",
        )
    domain, token_id, secret = match.groups()
    return PresentedToken(domain, token_id, hash_of(bytes.fromhex(secret)))


def state_at(record: Record, now_ms: int) -> enrollment_pb2.JoinTokenState:
    """Returns the state of a token at a time."""
    if record.revoked:
        return enrollment_pb2.JOIN_TOKEN_STATE_REVOKED
    if record.used_by:
        return enrollment_pb2.JOIN_TOKEN_STATE_USED
    if now_ms >= record.spec.expire_time.ToMilliseconds():
        return enrollment_pb2.JOIN_TOKEN_STATE_EXPIRED
    return enrollment_pb2.JOIN_TOKEN_STATE_OPEN


def required_record(facts: Facts, presented: PresentedToken, own_domain: str) -> Record:
    """Returns the record of the presented token, used or not. Raises `EnrollmentRefused` if the token is unknown or
    belongs to another domain.
    """
    if presented.domain != own_domain:
        raise EnrollmentRefused(
            "JOIN_TOKEN_FOREIGN",
            f"the token is of domain {presented.domain}, and this is the controller of {own_domain}; ask that domain's",
            domain=own_domain,
        )
    record: Record | None = JOIN_TOKEN.read(facts, own_domain, presented.subject)
    if record is None or not hmac.compare_digest(record.secret_hash, presented.secret_hash):
        raise EnrollmentRefused(
            "JOIN_TOKEN_UNKNOWN",
            "there is no such token; was all of it copied, and is this the right federation?",
            domain=own_domain,
        )
    return record


def check_open(record: Record, presented: PresentedToken, now_ms: int) -> None:
    """Raises `EnrollmentRefused` if a token is revoked or expired. Does not check whether it was used."""
    subject = resource_name(presented.domain, presented.subject)
    match state_at(record, now_ms):
        case enrollment_pb2.JOIN_TOKEN_STATE_REVOKED:
            raise EnrollmentRefused(
                "JOIN_TOKEN_REVOKED", "the token was taken back; ask for another", subject=subject
            )
        case enrollment_pb2.JOIN_TOKEN_STATE_EXPIRED:
            raise EnrollmentRefused(
                "JOIN_TOKEN_EXPIRED",
                f"the token was good until {record.spec.expire_time.ToJsonString()}; ask for another",
                subject=subject,
            )
