"""Builds revocations for decommissioned nodes, and checks whether a node's certificates are revoked."""

from controller.fleet.revocation.entries import read_revocation
from controller.fleet.revocation.targets import (
    COLLECTION,
    CertificateRef,
    RevocationRequest,
    build_revocation_spec,
    fingerprint_subject,
    identity_subject,
    iter_certificate_refs,
)
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from controller.fleet.trust import read_domain_trust, resolve_issuer_chain
from federation.events.aspects import AGENT_KEY, NODE_SPEC, REVOCATION
from federation.events.identifiers import Key
from souverix.internal.v1 import records_pb2
from souverix.trust.certificates import compute_certificate_key_hash
from souverix.trust.errors import CertificateRejected, NameInvalid
from souverix.trust.identity import Identity, Kind
from souverix.trust.lineage import MAX_RENEWED_FROM
from souverix.v1 import node_pb2, reconnect_pb2, revocation_pb2


def certificate_owner(state_view: StateView, domain: str, subject: str) -> tuple[str, str]:
    """Returns the principal in a node's certificates, and the domain whose CA issues them.

    The issuer is the node's own domain, unless the agent presented a certificate from an ancestor domain.
    """
    spec = NODE_SPEC.read(state_view, domain, subject)
    # A relay's agent uses the relay certificate.
    is_relay = spec is not None and spec.kind == node_pb2.NODE_KIND_RELAY
    principal = f"{Kind.RELAY if is_relay else Kind.NODE}:{subject.partition('/')[2]}"
    agent_key: reconnect_pb2.AgentKey | None = AGENT_KEY.read(state_view, domain, subject)
    try:
        issuer = Identity.parse(agent_key.certificate_identity).domain if agent_key is not None else domain
    except NameInvalid:
        issuer = domain
    return principal, issuer if get_authority_table(state_view).is_within(domain, issuer) else domain


def build_node_revocation(
    state_view: StateView, domain: str, subject: str, reason: str, now_ms: int
) -> tuple[Key, revocation_pb2.RevocationSpec]:
    """Returns the key and record that revoke every certificate issued to a node so far.

    Args:
        state_view: The replicated state.
        domain: The node's domain. The record belongs to the issuing domain, which can be an ancestor.
        subject: The node's subject, "nodes/{id}".
        reason: The reason to record.
        now_ms: The revocation's cutoff time, in milliseconds since the epoch.
    """
    principal, issuer = certificate_owner(state_view, domain, subject)
    certificates = revocation_pb2.RevokedCertificates()
    certificates.identity.principal = principal
    key = Key(issuer, identity_subject(principal), REVOCATION)
    request = RevocationRequest(certificates, key.subject, None)
    return key, build_revocation_spec(request, reason, now_ms)


def get_node_certificate_issuer(
    state_view: StateView, domain: str, subject: str, chain: records_pb2.TrustChain | None
) -> str:
    """Returns the issuer of a node's latest certificate as "{domain}/{CA key hash}".

    `chain` is the certificate chain that the node last presented. If it is None, the result is empty.
    """
    if chain is None:
        return ""
    issuer = chain.issuer_domain or certificate_owner(state_view, domain, subject)[1]
    # If the site has moved, its former domain's revocations were copied to the new domain.
    is_known = issuer in committed_state(state_view).authority.records
    return f"{issuer if is_known else domain}/{chain.issuer_key.hex()}"


def is_node_revoked(
    state_view: StateView, issuer_domain: str, subject: str, chain: records_pb2.TrustChain | None
) -> bool:
    """Returns whether a node's identity, its latest certificate, or a predecessor of that certificate is revoked.

    Expired revocations still apply until the node presents a new certificate.

    Args:
        state_view: The replicated state.
        issuer_domain: The domain whose CA issued the certificate.
        subject: The node's subject, "nodes/{id}".
        chain: The certificate chain that the node last presented, if any.
    """
    if not any(committed_state(state_view).iter_subjects(issuer_domain, COLLECTION)):
        return False
    chain = chain or records_pb2.TrustChain()
    revocation_subjects = [
        *(target for _, target in CertificateRef(issuer_domain, chain.fingerprint, chain.serial_number).keys),
        *(fingerprint_subject(digest.hex()) for digest in chain.renewed_from[:MAX_RENEWED_FROM]),
        *(identity_subject(f"{kind}:{subject.partition('/')[2]}") for kind in (Kind.NODE, Kind.RELAY)),
    ]
    lineage_start_s = chain.lineage_start_time.seconds or chain.validate_time.seconds
    entries = filter(None, (read_revocation(state_view, issuer_domain, target) for target in revocation_subjects))
    return any(entry.issued_before_s is None or lineage_start_s < entry.issued_before_s for entry in entries)


def is_issuer_revoked(state_view: StateView, issuer: str) -> bool:
    """Returns whether the CA "{domain}/{key hash}" is withdrawn, revoked, or chains to a revoked CA."""
    domain, _, key_hash_hex = issuer.partition("/")
    trust, key_hash = read_domain_trust(state_view, domain), bytes.fromhex(key_hash_hex)
    if trust is None:
        return False
    ca_certificate = next(
        (certificate for certificate in trust.certificates if compute_certificate_key_hash(certificate) == key_hash),
        None,
    )
    if ca_certificate is None or key_hash in trust.withdrawn:
        return key_hash in trust.withdrawn
    try:
        chain = list(iter_certificate_refs((ca_certificate, *resolve_issuer_chain(state_view, ca_certificate, ()))))
    except CertificateRejected:
        return True
    return any(read_revocation(state_view, *key) for certificate in chain for key in certificate.keys)


def revoked_principals(state_view: StateView, domain: str, subject: str) -> set[str]:
    """Returns the certificate owners recorded in a revocation, such as "node:edge-7". An unknown owner
    appears as "".
    """
    specs = (write.body() for write in state_view.siblings(Key(domain, subject, REVOCATION)))
    return {spec.certificates.identity.principal or spec.principal for spec in specs}
