"""Encrypts secret values for their target node or domain (docs/use/secrets.md)."""

import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli.documents import Encrypt
from souverix.cli.placement_warnings import warn_about_child_controllers
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError
from souverix.trust.agent_proofs import encryption_key_message
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.files import read_roots
from souverix.trust.identity import Identity, Kind
from souverix.trust.secret_messages import check_domain_key, verify_key_endorsement
from souverix.trust.secret_values import decode_public_key, encrypt_secret, encryption_key_id, parse_key_domain
from souverix.v1 import domain_pb2, node_pb2, reconnect_pb2, secret_pb2

if TYPE_CHECKING:
    from souverix.trust.secret_values import PublicKey

#: Timeout and poll interval for a domain's first key, which requires a round trip to the domain's controller.
KEY_WAIT_S = 15.0
KEY_POLL_S = 0.2

_NO_TLS = "not verified because TLS is disabled"


def build_domain_encryptor(session: Session, domain: str, key_holder: str | None) -> Encrypt:
    """Returns a function that encrypts values for a domain. The key is fetched on first use.

    If the domain has no controller of its own, `key_holder` is the ancestor domain whose controller holds the key.
    """

    @cache
    def get_key() -> tuple[X25519PublicKey, str]:
        published_key = _wait_for_domain_key(session, domain)
        verification = _verify_domain_key(session, published_key, domain, key_holder)
        session.output.note(f"encrypting secrets with key {published_key.name}, {verification}")
        warn_about_child_controllers(session, domain, "secrets")
        return X25519PublicKey.from_public_bytes(published_key.key.public_key), published_key.name

    def encrypt(text: str, field_path: tuple[str, ...]) -> str:
        public_key, name = get_key()
        return encrypt_secret(text, public_key, field_path, name)

    return encrypt


def _wait_for_domain_key(session: Session, domain: str) -> secret_pb2.SecretKey:
    """Requests a domain's encryption key and waits until it is published. Raises ClientError on timeout."""
    request = secret_pb2.RequestSecretKeyRequest(domain=domain)
    deadline_s = time.monotonic() + KEY_WAIT_S
    while not (reply := session.connection.call(request)).HasField("key"):
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"timed out waiting for {reply.controller} to publish the encryption key for domain {domain}",
                "retry after that controller has synced in both directions, or connect to it directly",
            )
        time.sleep(KEY_POLL_S)
    return reply.key


def _verify_domain_key(session: Session, key: secret_pb2.SecretKey, domain: str, key_holder: str | None) -> str:
    """Verifies a domain's encryption key and returns a description of the result for display.

    Raises BadInput unless the key is signed by the controller of `domain` or of its ancestor `key_holder`.
    """
    public_key = X25519PublicKey.from_public_bytes(key.key.public_key)
    problem = f"unexpected key name {key.name}: expected domain {domain} and key ID {encryption_key_id(public_key)}"
    if parse_key_domain(key.name) == domain and key.name.endswith(encryption_key_id(public_key)):
        if (roots := _read_trusted_roots(session)) is None:
            return _NO_TLS
        # The expected signer comes from the user, because a malicious controller could name itself as the key holder.
        for signer_domain in filter(None, (domain, key_holder)):
            try:
                chain = check_domain_key(key, signer_domain, _fetch_domain_path(session, domain), roots)
                return f"signed by {chain.identity} in {'/'.join(chain.path)}"
            except CertificateRejected as error:
                problem = str(error)
    raise BadInput(
        f"failed to verify the encryption key for domain {domain}: {problem}",
        f"if {domain} has no controller of its own, set --key-holder to the nearest ancestor domain "
        "that has a controller; otherwise do not send the secret",
    )


def build_node_encryptor(session: Session, name: str) -> Encrypt:
    """Returns a function that encrypts values for a node. The node's key is fetched on first use."""

    @cache
    def get_key() -> PublicKey:
        return _fetch_node_key(session, name)

    return lambda text, field_path: encrypt_secret(text, get_key(), field_path)


def _fetch_node_key(session: Session, name: str) -> PublicKey:
    """Fetches a node's encryption key and, with TLS, verifies it against the node certificate.

    Raises BadInput and ApiError.
    """
    node = name.removeprefix("nodes/")
    read_mask = FieldMask(paths=["agent_key", "domain"])
    node_resource = session.connection.call(node_pb2.GetNodeRequest(name=name, read_mask=read_mask)).node
    published_key = node_resource.agent_key.encryption_key
    if not published_key.public_key:
        raise BadInput(
            f"node {node} has no encryption key yet", "retry after the node's agent has connected and published its key"
        )
    try:
        key = decode_public_key(published_key.public_key)
    except ValueError as error:
        raise BadInput(
            f"the encryption key for node {node} has an unsupported type; expected X25519 or P-256",
            "upgrade souverixctl, or check the node's agent",
        ) from error
    verification = _NO_TLS
    if (roots := _read_trusted_roots(session)) is not None:
        try:
            owner = _verify_node_key(node, published_key, roots)
            _check_issuing_domain(session, owner, node_resource.domain)
        except CertificateRejected as error:
            raise BadInput(
                f"failed to verify the encryption key for node {node}: {error}",
                "do not send the secret; check the node certificate and restart the agent",
            ) from error
        verification = f"signed by {owner}"
    session.output.note(f"encrypting secrets with key {encryption_key_id(key)} of node {node}, {verification}")
    return key


def _read_trusted_roots(session: Session) -> Sequence[x509.Certificate] | None:
    """Reads the trusted root certificates, or returns None if TLS is disabled. Raises FilesUnusable."""
    context = session.connection.context
    if not (context.ca or context.tls):
        return None
    return read_roots(Path(context.ca) if context.ca else Path(context.tls, "roots.pem"))


def _verify_node_key(node: str, key: reconnect_pb2.EncryptionKey, roots: Sequence[x509.Certificate]) -> Identity:
    """Verifies that a node signed its encryption key, and returns the node's identity. Raises CertificateRejected."""
    owner = verify_key_endorsement(key, encryption_key_message(node, key.public_key), roots).identity
    if owner.name != node or owner.kind not in (Kind.NODE, Kind.RELAY):
        raise CertificateRejected(Reason.OUT_OF_SCOPE, f"the certificate belongs to {owner}")
    return owner


def _fetch_domain_path(session: Session, domain: str) -> Sequence[str]:
    return session.connection.call(domain_pb2.GetDomainRequest(name=f"domains/{domain}")).domain.path


def _check_issuing_domain(session: Session, owner: Identity, domain: str) -> None:
    """Raises CertificateRejected unless a certificate was issued in the node's domain or one of its ancestors.

    Without this check, an unrelated domain's CA could issue a certificate for a node with the same name.
    """
    if owner.domain not in _fetch_domain_path(session, domain):
        raise CertificateRejected(
            Reason.OUT_OF_SCOPE, f"the certificate belongs to {owner}, but the node is in domain {domain}"
        )
