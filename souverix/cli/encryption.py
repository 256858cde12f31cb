"""Encrypts secret values for the node that gets them (docs/how-to/use-secrets.md)."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli.documents import Encrypt
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.trust.agent_proofs import encryption_key_message
from souverix.trust.certificates import parse_der, verify_chain
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import read_roots
from souverix.trust.identity import Identity, Kind
from souverix.trust.keys import is_signed_by_tls_key
from souverix.trust.secret_values import encrypted, key_id_of
from souverix.v1 import domain_pb2, node_pb2, reconnect_pb2


def for_node(session: Session, name: str) -> Encrypt:
    """Returns a function that encrypts values for a node. It asks for the node's key when it gets the first value."""

    @cache
    def key() -> X25519PublicKey:
        return _key_of(session, name)

    return lambda text, names: encrypted(text, key(), names)


def _key_of(session: Session, name: str) -> X25519PublicKey:
    """Returns the node's key. With TLS, a certificate of the node must confirm it. Raises BadInput and Refused."""
    node = name.removeprefix("nodes/")
    read_mask = FieldMask(paths=["agent_key", "domain"])
    node_resource = session.connection.call(
        node_pb2.GetNodeRequest(name=name, read_mask=read_mask)
    ).node
    published_key = node_resource.agent_key.encryption_key
    if not published_key.public_key:
        raise BadInput(
            f"node {node} has no key for secrets yet",
            "its agent makes one at its start, and presents it when it connects; update agents of earlier releases",
        )
    key = X25519PublicKey.from_public_bytes(published_key.public_key)
    context = session.connection.context
    roots = Path(context.ca) if context.ca else Path(context.tls, "roots.pem")
    confirmed_by = "nobody, because there is no TLS"
    if context.ca or context.tls:
        try:
            owner = _owner(node, published_key, roots)
            _check_domain(session, owner, node_resource.domain)
        except CertificateRefused as error:
            raise BadInput(
                f"the key for secrets of node {node} is not confirmed: {error}",
                "do not send the secret; look at the node's certificate, and restart its agent",
            ) from error
        confirmed_by = str(owner)
    session.output.note(
        f"secrets are encrypted for key {key_id_of(key)} of node {node}, confirmed by {confirmed_by}"
    )
    return key


def _owner(node: str, key: reconnect_pb2.EncryptionKey, roots: Path) -> Identity:
    """Returns the identity in the certificate that confirms a node's key. Raises CertificateRefused, FilesUnusable.

    The certificate may have expired since, because a node can be away for longer than a certificate is valid.
    """
    certificates = [parse_der(each) for each in key.certificates]
    if not certificates:
        raise CertificateRefused(Reason.MALFORMED, "there is no certificate with it")
    at = min(datetime.now(UTC), certificates[0].not_valid_after_utc)
    chain = verify_chain(certificates, read_roots(roots), at)
    owner = chain.identity
    if owner.name != node or owner.kind not in (Kind.NODE, Kind.RELAY):
        raise CertificateRefused(Reason.OUT_OF_REACH, f"the certificate is of {owner}")
    message = encryption_key_message(node, key.public_key)
    if not is_signed_by_tls_key(chain.leaf.public_key(), message, key.signature):
        raise CertificateRefused(Reason.MALFORMED, f"{owner} did not sign it")
    return owner


def _check_domain(session: Session, owner: Identity, domain: str) -> None:
    """Raises CertificateRefused unless a certificate is from the node's domain or from one above it.

    The authority of any other domain could issue a certificate for a node of the same name.
    """
    request = domain_pb2.GetDomainRequest(name=f"domains/{domain}")
    if owner.domain not in session.connection.call(request).domain.path:
        raise CertificateRefused(
            Reason.OUT_OF_REACH, f"the certificate is of {owner}, and the node lives in {domain}"
        )
