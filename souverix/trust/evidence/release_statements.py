"""The statement by which a signer names a release: component, version, digest and counter. It is in-toto's, in DSSE."""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Annotated, Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from souverix.settings.declaration import at_least, from_table
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import PAYLOAD_TYPE, STATEMENT_TYPES, Statement, signed_form

RELEASE_TYPE: Final = "https://souverix.org/release/v1"

#: Large enough for seconds since 1970, which some builds count by.
MAX_COUNTER: Final = 2**32 - 1

PrivateKey = ed25519.Ed25519PrivateKey | ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseStatement:
    """The predicate. The statement's subject is the digest of the release."""

    component: str
    version: str
    #: Higher with each release of the component.
    counter: Annotated[int, at_least(1, MAX_COUNTER)]
    #: The permission to go back: nodes whose highest counter is at most this may install the release. 0: none.
    rollback_from: Annotated[int, at_least(0, MAX_COUNTER)] = 0


def read_release_statement(statement: Statement) -> ReleaseStatement:
    """Returns the predicate of a statement of `RELEASE_TYPE`. Raises `BadDocument`."""
    try:
        return from_table(ReleaseStatement, statement.predicate)
    except ValueError as error:
        raise BadDocument("STATEMENT_MALFORMED", str(error)) from error


def sign_release(release: ReleaseStatement, digest: str, key: PrivateKey) -> bytes:
    """Returns the signed statement about the release with this digest, as a DSSE envelope in JSON."""
    statement = {
        "_type": STATEMENT_TYPES[0],
        "subject": [{"name": release.component, "digest": {"sha256": digest.partition(":")[2]}}],
        "predicateType": RELEASE_TYPE,
        "predicate": asdict(release),
    }
    return sign_envelope(PAYLOAD_TYPE, json.dumps(statement, separators=(",", ":")).encode(), key)


def sign_envelope(
    payload_type: str, payload: bytes, key: PrivateKey, others: Sequence[bytes] = ()
) -> bytes:
    """Returns a DSSE envelope in JSON, with the signatures of others and that of a key."""
    message = signed_form(payload_type, payload)
    if isinstance(key, ed25519.Ed25519PrivateKey):
        signature = key.sign(message)
    elif isinstance(key, ec.EllipticCurvePrivateKey):
        signature = key.sign(message, ec.ECDSA(hashes.SHA256()))
    else:
        signature = key.sign(message, padding.PKCS1v15(), hashes.SHA256())
    envelope = {
        "payload": _encoded(payload),
        "payloadType": payload_type,
        "signatures": [{"sig": _encoded(each)} for each in (*others, signature)],
    }
    return json.dumps(envelope, separators=(",", ":")).encode()


def _encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()
