"""Secrets in messages: what a node is sent, and how a certificate confirms a public key for them.

docs/design/node-protocol.md describes the formats.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from cryptography import x509

from souverix.agent.v1.action_pb2 import ResolvedConfig
from souverix.trust.certificates import Chain, parse_der, to_der, verify_chain
from souverix.trust.documents import document_of, message_digest
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key
from souverix.trust.secret_values import PREFIX, Names, secrets_in
from souverix.v1.reconnect_pb2 import EncryptionKey

if TYPE_CHECKING:
    from souverix.v1.secret_pb2 import SecretKey

#: Most secrets of domains for one node, and most bytes of their texts. They travel twice, in a frame of at most 1 MiB.
MAX_SECRETS = 256
MAX_SECRET_BYTES = 256 * 1024


def declared_secrets(apply: ResolvedConfig) -> list[tuple[Names, str]]:
    """Returns the encrypted values in all documents, each after the names of its field."""
    found: list[tuple[Names, str]] = []
    for _, component in sorted(apply.components.items()):
        document = component.document
        if PREFIX.encode() in document.SerializeToString():
            with suppress(ValueError):  # The node rejects a document that is not valid JSON.
                found += secrets_in(document_of(document))
    return found


def desired_state_digest(desired: ResolvedConfig) -> bytes:
    """Returns the digest of a desired state without its `secrets`, which differ each time that they are encrypted."""
    if desired.secrets:
        desired = ResolvedConfig.FromString(desired.SerializeToString())
        desired.secrets.clear()
    return message_digest(desired)


def confirmed(public_key: bytes, message: bytes, credentials: Credentials) -> EncryptionKey:
    """Returns a key with the signature of a message about it, for everybody who trusts the certificate's root."""
    return EncryptionKey(
        public_key=public_key,
        certificates=[
            to_der(each) for each in credentials.certificates if each not in credentials.roots
        ],
        signature=sign_with_tls_key(credentials.key, message),
    )


def confirming_chain(
    key: EncryptionKey, message: bytes, roots: Iterable[x509.Certificate]
) -> Chain:
    """Returns the chain of the certificate that has signed the message about a key. Raises CertificateRefused.

    The certificate may have expired since, because its owner can be away for longer than a certificate is valid.
    """
    certificates = [parse_der(each) for each in key.certificates]
    if not certificates:
        raise CertificateRefused(Reason.MALFORMED, "there is no certificate with it")
    at = min(datetime.now(UTC), certificates[0].not_valid_after_utc)
    chain = verify_chain(certificates, roots, at)
    if not is_signed_by_tls_key(chain.leaf.public_key(), message, key.signature):
        raise CertificateRefused(
            Reason.MALFORMED, f"the certificate is of {chain.identity}, which did not sign it"
        )
    return chain


def domain_key_message(key: SecretKey) -> bytes:
    """Returns the message with which a controller confirms the key of a domain, and its own."""
    parts = (key.name, key.key.public_key.hex(), key.controller_key.hex())
    return "\0".join(("souverix.domain-key.v1", *parts)).encode()


def check_domain_key(
    key: SecretKey, holder: str, path: Iterable[str], roots: Iterable[x509.Certificate]
) -> Chain:
    """Returns the chain with which the controller of the domain `holder` confirms a key. Raises CertificateRefused.

    `path` has the domains from the root to that of the key. The authority of any other could certify a domain of the
    same name.
    """
    chain = confirming_chain(key.key, domain_key_message(key), roots)
    owner = chain.identity
    if (owner.kind, owner.domain) != (Kind.CONTROLLER, holder) or set(chain.path) - set(path):
        raise CertificateRefused(
            Reason.OUT_OF_SCOPE, f"the certificate is of {owner}, from {'/'.join(chain.path)}"
        )
    return chain
