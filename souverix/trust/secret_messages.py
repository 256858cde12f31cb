"""Finds the secrets in a node's desired state, and signs and verifies the public keys that encrypt them.

docs/design/node-protocol.md describes the formats.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from cryptography import x509

from souverix.agent.v1.action_pb2 import ResolvedConfig
from souverix.trust.certificates import Chain, parse_der, to_der, verify_chain
from souverix.trust.documents import message_digest, struct_to_document
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key
from souverix.trust.secret_values import PREFIX, SecretPath, iter_secrets
from souverix.v1.reconnect_pb2 import EncryptionKey

if TYPE_CHECKING:
    from souverix.v1.secret_pb2 import SecretKey

#: Limits on the number and total size of a node's domain secrets. Each is sent twice, in a frame of at most 1 MiB.
MAX_SECRETS = 256
MAX_SECRET_BYTES = 256 * 1024


def declared_secrets(config: ResolvedConfig) -> list[tuple[SecretPath, str]]:
    """Returns (field path, ciphertext) for every secret in every component's configuration."""
    secrets: list[tuple[SecretPath, str]] = []
    for _, component in sorted(config.components.items()):
        document = component.document
        if PREFIX.encode() in document.SerializeToString():
            with suppress(ValueError):  # The node rejects a document that is not valid JSON.
                secrets += iter_secrets(struct_to_document(document))
    return secrets


def desired_state_digest(desired_state: ResolvedConfig) -> bytes:
    """Returns a desired state's digest, excluding `secrets`, whose ciphertext changes with every encryption."""
    if desired_state.secrets:
        desired_state = ResolvedConfig.FromString(desired_state.SerializeToString())
        desired_state.secrets.clear()
    return message_digest(desired_state)


def endorse_key(public_key: bytes, message: bytes, credentials: Credentials) -> EncryptionKey:
    """Packages an encryption key with a signature over `message` and the signer's certificate chain."""
    return EncryptionKey(
        public_key=public_key,
        certificates=[
            to_der(certificate) for certificate in credentials.certificates if certificate not in credentials.roots
        ],
        signature=sign_with_tls_key(credentials.key, message),
    )


def verify_key_endorsement(key: EncryptionKey, message: bytes, roots: Iterable[x509.Certificate]) -> Chain:
    """Verifies an encryption key's signature over `message`, and returns the signer's chain.

    An expired certificate is accepted, because its holder may be offline for longer than the certificate's lifetime.
    Raises CertificateRejected.
    """
    certificates = [parse_der(der) for der in key.certificates]
    if not certificates:
        raise CertificateRejected(Reason.MALFORMED, "the key has no accompanying certificate")
    verify_time = min(datetime.now(UTC), certificates[0].not_valid_after_utc)
    chain = verify_chain(certificates, roots, verify_time)
    if not is_signed_by_tls_key(chain.leaf.public_key(), message, key.signature):
        raise CertificateRejected(
            Reason.MALFORMED, f"the key's signature does not match the certificate of {chain.identity}"
        )
    return chain


def build_domain_key_message(key: SecretKey) -> bytes:
    """Builds the message that a controller signs to certify both the domain's and the controller's encryption keys."""
    parts = (key.name, key.key.public_key.hex(), key.controller_key.hex())
    return "\0".join(("souverix.domain-key.v1", *parts)).encode()


def check_domain_key(key: SecretKey, holder: str, path: Iterable[str], roots: Iterable[x509.Certificate]) -> Chain:
    """Verifies that a controller signed a domain key, and returns its chain. Raises CertificateRejected.

    Args:
        key: The published domain key.
        holder: The domain whose controller must have signed the key.
        path: The path from the root to the key's domain. The chain must stay on this path, because a CA elsewhere could
            create a domain with the same ID.
        roots: The trusted root certificates.
    """
    chain = verify_key_endorsement(key.key, build_domain_key_message(key), roots)
    owner = chain.identity
    if (owner.kind, owner.domain) != (Kind.CONTROLLER, holder) or set(chain.path) - set(path):
        raise CertificateRejected(Reason.OUT_OF_SCOPE, f"the certificate belongs to {owner} in {'/'.join(chain.path)}")
    return chain
