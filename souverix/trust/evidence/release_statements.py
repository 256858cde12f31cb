"""Signed release statements (in-toto in DSSE), which bind a component, version and counter to a digest."""

import base64
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Annotated, Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from souverix.settings.declaration import at_least, from_table
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import PAYLOAD_TYPE, STATEMENT_TYPES, Statement, encode_pae

RELEASE_TYPE: Final = "https://souverix.org/release/v1"

#: Large enough for a Unix timestamp, which some build systems use as the counter.
MAX_COUNTER: Final = 2**32 - 1

PrivateKey = ed25519.Ed25519PrivateKey | ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseStatement:
    """The in-toto predicate for a release. The statement's subject is the release digest."""

    component: str
    version: str
    #: Increases with each release of the component.
    counter: Annotated[int, at_least(1, MAX_COUNTER)]
    #: Allows a rollback to this release on nodes whose highest counter is at most this value. 0 allows no rollback.
    rollback_from: Annotated[int, at_least(0, MAX_COUNTER)] = 0


def read_release_statement(statement: Statement) -> ReleaseStatement:
    """Parses the predicate of a `RELEASE_TYPE` statement. Raises `BadDocument`."""
    try:
        return from_table(ReleaseStatement, statement.predicate)
    except ValueError as error:
        raise BadDocument("STATEMENT_MALFORMED", str(error)) from error


def sign_release(release: ReleaseStatement, digest: str, key: PrivateKey) -> bytes:
    """Signs a release statement for `digest`, and returns it as a JSON DSSE envelope."""
    statement = {
        "_type": STATEMENT_TYPES[0],
        "subject": [{"name": release.component, "digest": {"sha256": digest.partition(":")[2]}}],
        "predicateType": RELEASE_TYPE,
        "predicate": asdict(release),
    }
    return sign_envelope(PAYLOAD_TYPE, json.dumps(statement, separators=(",", ":")).encode(), key)


def sign_envelope(payload_type: str, payload: bytes, key: PrivateKey, other_signatures: Sequence[bytes] = ()) -> bytes:
    """Signs a payload and returns a JSON DSSE envelope.

    Args:
        payload_type: The DSSE payload type, which the signature also covers.
        payload: The content to sign.
        key: The signing key.
        other_signatures: Existing signatures over the same payload to include in the envelope.
    """
    message = encode_pae(payload_type, payload)
    if isinstance(key, ed25519.Ed25519PrivateKey):
        signature = key.sign(message)
    elif isinstance(key, ec.EllipticCurvePrivateKey):
        signature = key.sign(message, ec.ECDSA(hashes.SHA256()))
    else:
        signature = key.sign(message, padding.PKCS1v15(), hashes.SHA256())
    envelope = {
        "payload": _encode_base64(payload),
        "payloadType": payload_type,
        "signatures": [{"sig": _encode_base64(entry)} for entry in (*other_signatures, signature)],
    }
    return json.dumps(envelope, separators=(",", ":")).encode()


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
