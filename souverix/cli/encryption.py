"""Encrypts secret values for the node or the domain that gets them (docs/how-to/use-secrets.md)."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli.documents import Encrypt
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError
from souverix.trust.agent_proofs import encryption_key_message
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import read_roots
from souverix.trust.identity import Identity, Kind
from souverix.trust.secret_messages import check_domain_key, confirming_chain
from souverix.trust.secret_values import domain_of, encrypted, key_id_of, public_key_in
from souverix.v1 import domain_pb2, node_pb2, reconnect_pb2, secret_pb2

if TYPE_CHECKING:
    from souverix.trust.secret_values import PublicKey

#: How long to wait for a domain's first key, which takes a round trip to its controller, and the pause between calls.
KEY_WAIT_S = 15.0
KEY_POLL_S = 0.2

_NO_TLS = "nobody, because there is no TLS"


def for_domain(session: Session, domain: str, holder: str | None) -> Encrypt:
    """Returns a function that encrypts values for a domain. It asks for the key when it gets the first value.

    `holder` is a domain above, whose controller may hold the key in place of one of the domain's own.
    """

    @cache
    def key() -> tuple[X25519PublicKey, str]:
        published = _published_key(session, domain)
        confirmed_by = _confirmation(session, published, domain, holder)
        session.output.note(
            f"secrets are encrypted for key {published.name}, confirmed by {confirmed_by}"
        )
        return X25519PublicKey.from_public_bytes(published.key.public_key), published.name

    def encrypt(text: str, names: tuple[str, ...]) -> str:
        public_key, name = key()
        return encrypted(text, public_key, names, name)

    return encrypt


def _published_key(session: Session, domain: str) -> secret_pb2.SecretKey:
    """Raises ClientError."""
    request = secret_pb2.RequestSecretKeyRequest(domain=domain)
    deadline_s = time.monotonic() + KEY_WAIT_S
    while not (reply := session.connection.call(request)).HasField("key"):
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"the key for secrets of domain {domain} has not come from {reply.controller} yet",
                "repeat this after that controller has synced in both directions, or ask it directly",
            )
        time.sleep(KEY_POLL_S)
    return reply.key


def _confirmation(
    session: Session, key: secret_pb2.SecretKey, domain: str, holder: str | None
) -> str:
    """Returns who confirms the key of a domain. Raises BadInput unless that is its controller, or that of `holder`."""
    public_key = X25519PublicKey.from_public_bytes(key.key.public_key)
    problem = f"it has the name {key.name}, and the id {key_id_of(public_key)}"
    if domain_of(key.name) == domain and key.name.endswith(key_id_of(public_key)):
        if (roots := _roots(session)) is None:
            return _NO_TLS
        # The called controller is not asked who holds the key: it could name itself.
        for each in filter(None, (domain, holder)):
            try:
                chain = check_domain_key(key, each, _path_of(session, domain), roots)
                return f"{chain.identity}, from {'/'.join(chain.path)}"
            except CertificateRefused as error:
                problem = str(error)
    raise BadInput(
        f"the key for secrets of domain {domain} is not confirmed: {problem}",
        f"if {domain} has no controller of its own, name the nearest domain above that has one with --key-holder; "
        "otherwise do not send the secret",
    )


def for_node(session: Session, name: str) -> Encrypt:
    """Returns a function that encrypts values for a node. It asks for the node's key when it gets the first value."""

    @cache
    def key() -> PublicKey:
        return _key_of(session, name)

    return lambda text, names: encrypted(text, key(), names)


def _key_of(session: Session, name: str) -> PublicKey:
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
            "its agent makes one at its start, and presents it when it connects",
        )
    try:
        key = public_key_in(published_key.public_key)
    except ValueError as error:
        raise BadInput(
            f"the key for secrets of node {node} is neither X25519 nor P-256",
            "upgrade souverixctl, or look at the node's agent",
        ) from error
    confirmed_by = _NO_TLS
    if (roots := _roots(session)) is not None:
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


def _roots(session: Session) -> Sequence[x509.Certificate] | None:
    """Returns the trusted roots, or None without TLS. Raises FilesUnusable."""
    context = session.connection.context
    if not (context.ca or context.tls):
        return None
    return read_roots(Path(context.ca) if context.ca else Path(context.tls, "roots.pem"))


def _owner(
    node: str, key: reconnect_pb2.EncryptionKey, roots: Sequence[x509.Certificate]
) -> Identity:
    """Returns the identity in the certificate that confirms a node's key. Raises CertificateRefused."""
    owner = confirming_chain(key, encryption_key_message(node, key.public_key), roots).identity
    if owner.name != node or owner.kind not in (Kind.NODE, Kind.RELAY):
        raise CertificateRefused(Reason.OUT_OF_SCOPE, f"the certificate is of {owner}")
    return owner


def _path_of(session: Session, domain: str) -> Sequence[str]:
    return session.connection.call(
        domain_pb2.GetDomainRequest(name=f"domains/{domain}")
    ).domain.path


def _check_domain(session: Session, owner: Identity, domain: str) -> None:
    """Raises CertificateRefused unless a certificate is from the node's domain or from one above it.

    The authority of any other domain could issue a certificate for a node of the same name.
    """
    if owner.domain not in _path_of(session, domain):
        raise CertificateRefused(
            Reason.OUT_OF_SCOPE, f"the certificate is of {owner}, and the node lives in {domain}"
        )
