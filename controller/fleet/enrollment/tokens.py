"""Tokens with which machines and people join.

A token has the form DOMAIN.ID.SECRET. The log holds only a hash of the secret. The secret has 256 random bits, so a
hash without a salt reveals nothing.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.enrollment.errors import EnrollmentRefused
from controller.fleet.facts import Facts, resource_name, timestamp
from controller.fleet.trust import was_exposed
from federation.events.aspects import JOIN_TOKEN
from souverix.formatting import enum_field_name
from souverix.internal.v1 import facts_pb2
from souverix.v1 import enrollment_pb2, node_pb2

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

#: Most machines that one token admits: a full zone.
MAX_USES = 10_000

#: The id of a federation's first token, and the file in `data_dir` from which its record gets into the log.
FIRST_ID = "first"
FIRST_FILE = "first-token.bin"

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


def use_count(record: Record) -> int:
    """Returns how often a token was used."""
    return record.use_count or (1 if record.used_by else 0)


def is_used_up(record: Record) -> bool:
    """Tells whether a token has admitted as many as it may."""
    return use_count(record) >= (record.spec.max_uses or 1)


def used(record: Record, name: str, now_ms: int) -> Record:
    """Returns the record of a token after one more use."""
    changed = deepcopy(record)
    changed.used_by, changed.use_count = name, use_count(record) + 1
    changed.use_time.CopyFrom(timestamp(now_ms))
    return changed


def node_spec_of(record: Record) -> node_pb2.NodeSpec | None:
    """Returns the spec that a token gives to new nodes, or None if it has none."""
    return record.spec.node_spec if record.spec.HasField("node_spec") else None


def state_at(record: Record, now_ms: int) -> enrollment_pb2.JoinTokenState:
    """Returns the state of a token at a time."""
    if record.revoked:
        return enrollment_pb2.JOIN_TOKEN_STATE_REVOKED
    if is_used_up(record):
        return enrollment_pb2.JOIN_TOKEN_STATE_USED
    if now_ms >= record.spec.expire_time.ToMilliseconds():
        return enrollment_pb2.JOIN_TOKEN_STATE_EXPIRED
    return enrollment_pb2.JOIN_TOKEN_STATE_OPEN


def is_revocable(record: Record, now_ms: int) -> bool:
    """Tells whether a token still gives anything new. That of a replica does after its use: the present keys."""
    if record.revoked or now_ms >= record.spec.expire_time.ToMilliseconds():
        return False
    return record.spec.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA or not is_used_up(record)


def required_record(
    facts: Facts, presented: PresentedToken, own_domain: str, *kinds: enrollment_pb2.EnrollmentKind
) -> Record:
    """Returns the record of the presented token, used or not. Raises `EnrollmentRefused` if the token is unknown,
    belongs to another domain, or is of none of these kinds.
    """
    if presented.domain != own_domain:
        raise EnrollmentRefused(
            "JOIN_TOKEN_WRONG_DOMAIN",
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
    if record.spec.kind not in kinds:
        kind = enum_field_name(record.spec, "kind").lower()
        raise EnrollmentRefused(
            "JOIN_TOKEN_WRONG_KIND",
            f"the token is for a {kind}; it was not used",
            domain=own_domain,
        )
    if was_exposed(facts, own_domain, record.create_time.ToMilliseconds()):
        raise EnrollmentRefused(
            "JOIN_TOKEN_REVOKED",
            "the token was made while an authority was stolen; ask for another once that rotation has finished",
            subject=resource_name(presented.domain, presented.subject),
        )
    return record


def redeem(
    record: Record, presented: PresentedToken, key_hash: bytes, now_ms: int
) -> tuple[Record, bool]:
    """Uses a token that names its only holder. Returns its new record, which the caller writes, and whether the same
    keys have used it before. Raises `EnrollmentRefused`.
    """
    if is_used_up(record):
        if record.key_hash != key_hash:
            raise used_up(record, presented)
        return record, True
    check_open(record, presented, now_ms)
    record = used(record, record.spec.name, now_ms)
    record.key_hash = key_hash
    return record, False


def used_up(record: Record, presented: PresentedToken) -> EnrollmentRefused:
    """Returns the refusal of a token that admits nobody more."""
    count, kind = use_count(record), enum_field_name(record.spec, "kind").lower()
    last_use = f"at {record.use_time.ToJsonString()} for {kind} {record.used_by}"
    return EnrollmentRefused(
        "JOIN_TOKEN_USED",
        f"the token has admitted all its {count} machines, the last {last_use}; ask for another"
        if count > 1
        else f"the token was used {last_use}; if that was not this machine, somebody else had the token",
        subject=resource_name(presented.domain, presented.subject),
    )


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
