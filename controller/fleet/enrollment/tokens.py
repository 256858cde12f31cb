"""Join tokens for machines and users.

A token has the form DOMAIN.ID.SECRET. The log stores only a hash of the secret. The secret has 256 random bits, so the
hash needs no salt.
"""

import hashlib
import hmac
import re
from copy import deepcopy
from typing import NamedTuple

from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.state_view import StateView, get_resource_name, timestamp
from controller.fleet.trust import was_compromised_at
from federation.events.aspects import JOIN_TOKEN
from souverix.formatting import enum_field_name
from souverix.internal.v1 import records_pb2
from souverix.typed_values import ID_PATTERN
from souverix.v1 import enrollment_pb2, node_pb2

#: The collection name in token subjects and resource names.
COLLECTION = "join-tokens"

#: Lengths of a token's secret and of a generated token ID.
SECRET_BYTES = 32
ID_BYTES = 5

#: Maximum and default token lifetimes. They are short because tokens tend to linger in emails and notes.
MAX_LIFETIME_MS = 30 * 86_400_000
DEFAULT_LIFETIME_MS = 86_400_000

#: Maximum number of usable tokens per domain, enough for every machine at a site.
MAX_OPEN = 10_000

#: Maximum number of machines that one token can enroll, enough for a full zone.
MAX_USES = 10_000

#: The ID of a federation's bootstrap token, and the file in `data_dir` from which its record is imported into the log.
FIRST_ID = "first"
FIRST_FILE = "first-token.bin"

_TOKEN_PATTERN = re.compile(rf"({ID_PATTERN})\.({ID_PATTERN})\.([0-9a-f]{{64}})")

#: Also matches a token that an error message has truncated.
_QUOTED_SECRET = re.compile(r"(\.[a-z0-9-]{1,63}\.)[0-9a-f]{16,}")

Record = records_pb2.JoinTokenRecord


class PresentedToken(NamedTuple):
    """A token as presented by a machine."""

    domain: str
    id: str
    secret_hash: bytes

    @property
    def subject(self) -> str:
        """The subject of the token's record."""
        return f"{COLLECTION}/{self.id}"


def format_token(domain: str, token_id: str, secret: bytes) -> str:
    """Formats a token as DOMAIN.ID.SECRET."""
    return f"{domain}.{token_id}.{secret.hex()}"


def hash_secret(secret: bytes) -> bytes:
    """Returns the hash that the log stores in place of a token's secret."""
    return hashlib.sha256(secret).digest()


def redact_tokens(text: str) -> str:
    """Hides the secret of each token in `text`, such as a token that a user has pasted in place of its ID."""
    return _QUOTED_SECRET.sub(r"\1(hidden)", text)


def parse_token(text: str) -> PresentedToken:
    """Parses a token string. Raises `EnrollmentRejected` if it is malformed."""
    match = _TOKEN_PATTERN.fullmatch(text)
    if match is None:
        raise EnrollmentRejected(
            "JOIN_TOKEN_UNKNOWN", "malformed token: expected DOMAIN.ID.SECRET; check that the whole token was copied"
        )
    domain, token_id, secret = match.groups()
    return PresentedToken(domain, token_id, hash_secret(bytes.fromhex(secret)))


def use_count(record: Record) -> int:
    """Returns how many times a token has been used."""
    return record.use_count or (1 if record.used_by else 0)


def is_used_up(record: Record) -> bool:
    """Returns whether a token has reached its maximum number of uses."""
    return use_count(record) >= (record.spec.max_uses or 1)


def record_use(record: Record, name: str, now_ms: int) -> Record:
    """Returns a copy of a token record with the use count incremented and `name` recorded as the last user."""
    updated_record = deepcopy(record)
    updated_record.used_by, updated_record.use_count = name, use_count(record) + 1
    updated_record.use_time.CopyFrom(timestamp(now_ms))
    return updated_record


def build_token_node_spec(record: Record) -> node_pb2.NodeSpec | None:
    """Returns the spec that a token assigns to new nodes, if any."""
    return record.spec.node_spec if record.spec.HasField("node_spec") else None


def evaluate_state(record: Record, now_ms: int) -> enrollment_pb2.JoinTokenState:
    """Returns a token's state at `now_ms`."""
    if record.revoked:
        return enrollment_pb2.JOIN_TOKEN_STATE_REVOKED
    if is_used_up(record):
        return enrollment_pb2.JOIN_TOKEN_STATE_USED
    if now_ms >= record.spec.expire_time.ToMilliseconds():
        return enrollment_pb2.JOIN_TOKEN_STATE_EXPIRED
    return enrollment_pb2.JOIN_TOKEN_STATE_OPEN


def is_revocable(record: Record, now_ms: int) -> bool:
    """Returns whether revoking a token would have any effect.

    A replica token remains revocable after use, because it can still fetch the controller's current keys.
    """
    if record.revoked or now_ms >= record.spec.expire_time.ToMilliseconds():
        return False
    return record.spec.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA or not is_used_up(record)


def authenticate_token(
    state_view: StateView, token: PresentedToken, own_domain: str, *kinds: enrollment_pb2.EnrollmentKind
) -> Record:
    """Authenticates a presented token and returns its record, even if the token has been used.

    Raises:
        EnrollmentRejected: If the token is unknown, does not belong to `own_domain`, is not one of `kinds`, or was
            created while a CA was compromised.
    """
    if token.domain != own_domain:
        raise EnrollmentRejected(
            "JOIN_TOKEN_WRONG_DOMAIN",
            f"the token belongs to domain {token.domain}, but this controller serves "
            f"{own_domain}; connect to the controller for {token.domain}",
            domain=own_domain,
        )
    record: Record | None = JOIN_TOKEN.read(state_view, own_domain, token.subject)
    if record is None or not hmac.compare_digest(record.secret_hash, token.secret_hash):
        raise EnrollmentRejected(
            "JOIN_TOKEN_UNKNOWN",
            "unknown token; check that the whole token was copied and that it belongs to this federation",
            domain=own_domain,
        )
    if record.spec.kind not in kinds:
        kind = enum_field_name(record.spec, "kind").lower()
        raise EnrollmentRejected(
            "JOIN_TOKEN_WRONG_KIND",
            f"wrong token type: the token is for a {kind}; it has not been consumed",
            domain=own_domain,
        )
    if was_compromised_at(state_view, own_domain, record.create_time.ToMilliseconds()):
        raise EnrollmentRejected(
            "JOIN_TOKEN_REVOKED",
            "the token was created while a CA was compromised; request a new token after the CA rotation has finished",
            subject=get_resource_name(token.domain, token.subject),
        )
    return record


def redeem(record: Record, token: PresentedToken, key_hash: bytes, now_ms: int) -> tuple[Record, bool]:
    """Consumes a token that was issued to a single named holder.

    Args:
        record: The stored token record.
        token: The token as presented by the holder.
        key_hash: The hash of the holder's keys. A retry with the same keys succeeds.

    Returns:
        The token record for the caller to write, and whether this request is a retry.

    Raises:
        EnrollmentRejected: If the token is revoked, has expired, or was used with different keys.
    """
    if is_used_up(record):
        if record.key_hash != key_hash:
            raise used_up_error(record, token)
        return record, True
    check_active(record, token, now_ms)
    record = record_use(record, record.spec.name, now_ms)
    record.key_hash = key_hash
    return record, False


def used_up_error(record: Record, token: PresentedToken) -> EnrollmentRejected:
    """Builds the error for a token that has no uses left."""
    count, kind = use_count(record), enum_field_name(record.spec, "kind").lower()
    last_use = f"at {record.use_time.ToJsonString()} for {kind} {record.used_by}"
    return EnrollmentRejected(
        "JOIN_TOKEN_USED",
        f"the token has reached its limit of {count} uses (last used {last_use}); request a new token"
        if count > 1
        else f"the token was already used {last_use}; if this machine did not use it, the token has leaked",
        subject=get_resource_name(token.domain, token.subject),
    )


def check_active(record: Record, token: PresentedToken, now_ms: int) -> None:
    """Raises `EnrollmentRejected` if a token is revoked or expired. Does not check for remaining uses."""
    subject = get_resource_name(token.domain, token.subject)
    match evaluate_state(record, now_ms):
        case enrollment_pb2.JOIN_TOKEN_STATE_REVOKED:
            raise EnrollmentRejected(
                "JOIN_TOKEN_REVOKED", "the token has been revoked; request a new token", subject=subject
            )
        case enrollment_pb2.JOIN_TOKEN_STATE_EXPIRED:
            raise EnrollmentRejected(
                "JOIN_TOKEN_EXPIRED",
                f"the token expired at {record.spec.expire_time.ToJsonString()}; request a new token",
                subject=subject,
            )
