"""Pins each agent's public key in an `agent_key` record. The agent must prove possession of the private key.

The first key that an agent presents is pinned. With TLS, the key must be bound to the node certificate. Without TLS,
any key is accepted (trust on first use). The key stays pinned until an operator resets it, even if a certificate is
bound to another key.
"""

from collections.abc import Sequence
from dataclasses import replace

from cryptography import x509

from controller.auth.identities import ClientIdentity
from controller.fleet.attestation.bindings import build_released_binding
from controller.fleet.audit.entries import write_audit
from controller.fleet.revocation.entries import Revocations
from controller.fleet.state_view import StateView, committed_state, timestamp
from controller.nodelink.incidents import draft_resolution
from controller.replica.writes import WriteContext
from federation.events.aspects import AGENT_KEY, ATTESTATION_BASELINE, TPM_BINDING, TRUST_CHAIN
from federation.events.chain import compute_key_id
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.trust.errors import NameInvalid
from souverix.trust.identity import Identity
from souverix.v1 import attestation_pb2, audit_pb2, reconnect_pb2, supply_chain_pb2
from souverix.v1.trust_pb2 import InstalledTrust


def pinned_key(state_view: StateView, domain: str, node: str) -> bytes:
    """Returns the public key that is pinned for a node's agent, or b"" if there is none."""
    pin = _read_agent_key(state_view, domain, node)
    return pin.public_key if pin is not None else b""


def is_pinned_before(state_view: StateView, domain: str, node: str, at_ms: int) -> bool:
    """Returns whether the node's key was pinned, and last bound to a certificate, before `at_ms` (Unix time)."""
    pin = _read_agent_key(state_view, domain, node)
    return pin is not None and pin.time.ToMilliseconds() < at_ms


def is_bound_to_certificate(state_view: StateView, revocations: Revocations, domain: str, node: str) -> bool:
    """Returns whether the node's pinned agent key is bound to a certificate that is not listed in `revocations`."""
    pin = _read_agent_key(state_view, domain, node)
    if pin is None or not pin.certificate:
        return False
    try:
        identity = Identity.parse(pin.certificate_identity)
        fingerprint = bytes.fromhex(pin.certificate)
    except NameInvalid, ValueError:
        return False
    if committed_state(state_view).authority.get_record(identity.domain) is None:
        # The site has moved, and the revocations of its former domain were copied to the new domain.
        identity = replace(identity, domain=domain)
    # The certificate's serial number and its chain are not stored with the key.
    start_s = pin.certificate_lineage_start_time.seconds or pin.time.seconds
    fingerprints = (fingerprint, *pin.certificate_renewed_from)
    if revocations.find((), identity.domain, identity.principal, start_s, fingerprints) is not None:
        return False
    # If any other certificate of the node was revoked after the binding, the node might be using that certificate.
    revoked_ms = revocations.last_certificate_revocation_ms(identity.domain, identity.principal)
    return revoked_ms < pin.time.ToMilliseconds()


def has_encryption_key(state_view: StateView, domain: str, node: str, key: reconnect_pb2.EncryptionKey) -> bool:
    """Returns whether `key` is already recorded as the node's secret encryption key, with the same CA chain.

    The leaf certificate is ignored, because recording every renewal would add one event per node per day.
    """
    pin = _read_agent_key(state_view, domain, node)
    recorded_key = pin.encryption_key if pin is not None else reconnect_pb2.EncryptionKey()
    return recorded_key.public_key == key.public_key and recorded_key.certificates[1:] == key.certificates[1:]


def draft_pin(
    proposal: Proposal,
    domain: str,
    node: str,
    public_key: bytes,
    encryption_key: reconnect_pb2.EncryptionKey,
    certificate_owner: ClientIdentity | None = None,
) -> bytes:
    """Pins an agent key if the node has none, and returns the key that is pinned afterwards.

    If the same key is already pinned, its certificate binding and encryption key are updated. If a different key is
    pinned, nothing is written.

    Args:
        proposal: The proposal to write to.
        domain: The node's domain.
        node: The node ID.
        public_key: The agent's key. The caller must have verified the proof of possession.
        encryption_key: The node's secret encryption key, or an empty message.
        certificate_owner: The identity in the certificate that the key is bound to, or None without TLS.
    """
    existing_key = pinned_key(proposal, domain, node)
    is_up_to_date = certificate_owner is None and has_encryption_key(proposal, domain, node, encryption_key)
    if existing_key and (existing_key != public_key or is_up_to_date):
        return existing_key
    controller = f"controller:{proposal.identity.controller}"
    key_id = compute_key_id(public_key)
    pin = reconnect_pb2.AgentKey(
        public_key=public_key,
        key_id=key_id,
        time=timestamp(proposal.wall_ms),
        encryption_key=encryption_key if encryption_key.public_key else None,
    )
    if (previous := _read_agent_key(proposal, domain, node)) is not None and previous.HasField("reset_time"):
        pin.reset_time.CopyFrom(previous.reset_time)
    details = {"key_id": key_id}
    if certificate_owner is not None:
        pin.certificate = details["certificate"] = certificate_owner.fingerprint
        pin.certificate_identity = str(certificate_owner.identity)
        pin.certificate_renewed_from.extend(certificate_owner.renewed_from)
        pin.certificate_lineage_start_time.seconds = certificate_owner.lineage_start_s
    mark = proposal.mark()  # The same request may have created the node.
    proposal.write(domain, f"nodes/{node}", AGENT_KEY, pin, principal=controller)
    write_audit(
        proposal,
        audit_pb2.AuditRecord(
            principal=controller,
            action="node.key_bound" if existing_key else "node.key_pinned",
            resource=f"domains/{domain}/nodes/{node}",
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details=details,
        ),
        domain=domain,
        since=mark,
    )
    return public_key


def _read_agent_key(state_view: StateView, domain: str, node: str) -> reconnect_pb2.AgentKey | None:
    pin: reconnect_pb2.AgentKey | None = AGENT_KEY.read(state_view, domain, f"nodes/{node}")
    return pin


def is_trust_chain_recorded(
    state_view: StateView,
    domain: str,
    node: str,
    certificate_owner: ClientIdentity,
    installed_trust: InstalledTrust | None,
) -> bool:
    """Returns whether the node's trust chain record is up to date.

    `certificate_owner` identifies the agent's current certificate, and `installed_trust` its root and intermediate CAs.
    """
    chain = TRUST_CHAIN.read(state_view, domain, f"nodes/{node}")
    return (
        chain is not None
        and chain.fingerprint == certificate_owner.fingerprint
        and chain.issuer_domain == certificate_owner.domain
        and chain.issuer_key == certificate_owner.issuer_key
        and (chain.held if chain.HasField("held") else None) == installed_trust
    )


def draft_trust_chain(
    proposal: Proposal,
    domain: str,
    node: str,
    certificate_owner: ClientIdentity,
    certificates: Sequence[x509.Certificate],
    installed_trust: InstalledTrust | None = None,
) -> None:
    """Records a node's certificate chain if it has changed. A new leaf certificate is recorded as a rotation.

    Args:
        proposal: The proposal to write to.
        domain: The node's domain.
        node: The node ID.
        certificate_owner: The identity in the leaf certificate.
        certificates: The validated chain, leaf first.
        installed_trust: The root and intermediate CAs that the agent reported, if any.
    """
    if is_trust_chain_recorded(proposal, domain, node, certificate_owner, installed_trust):
        return
    previous = TRUST_CHAIN.read(proposal, domain, f"nodes/{node}") or records_pb2.TrustChain()
    is_same_leaf = previous.fingerprint == certificate_owner.fingerprint
    chain = records_pb2.TrustChain(
        certificates=[_certificate_to_message(certificate) for certificate in certificates],
        validate_time=previous.validate_time if is_same_leaf else timestamp(proposal.wall_ms),
        fingerprint=certificate_owner.fingerprint,
        rotated_from=previous.rotated_from if is_same_leaf else previous.fingerprint,
        issuer_key=certificate_owner.issuer_key,
        held=installed_trust,
        issuer_domain=certificate_owner.domain,
        serial_number=f"{certificates[0].serial_number:x}",
        renewed_from=certificate_owner.renewed_from,
        lineage_start_time=timestamp(certificate_owner.lineage_start_s * 1000),
    )
    principal = f"controller:{proposal.identity.controller}"
    proposal.write(domain, f"nodes/{node}", TRUST_CHAIN, chain, principal=principal)


def _certificate_to_message(certificate: x509.Certificate) -> supply_chain_pb2.Certificate:
    digest = certificate.signature_hash_algorithm
    message = supply_chain_pb2.Certificate(
        issuer=certificate.issuer.rfc4514_string(),
        subject=certificate.subject.rfc4514_string(),
        signature=f"{digest.name if digest else 'ed25519'}:{certificate.signature.hex()}",
    )
    message.valid_until_time.FromDatetime(certificate.not_valid_after_utc)
    return message


def draft_key_release(context: WriteContext, domain: str, subject: str, reason: str) -> bool:
    """Unpins a node's agent key and resolves its open reconnect incident. Returns False if no key is pinned.

    `subject` has the form "nodes/ID". `reason` is stored in the record that replaces the key.
    """
    proposal, node = context.proposal, subject.partition("/")[2]
    pin, now = _read_agent_key(proposal, domain, node), timestamp(proposal.wall_ms)
    if pin is None or not pin.public_key:
        return False
    released_key = reconnect_pb2.AgentKey(reason=reason, time=now, reset_time=now)
    context.write(domain, subject, AGENT_KEY, released_key)
    draft_resolution(
        proposal,
        domain,
        node,
        principal=context.principal,
        request_id=context.request_id,
        request_digest=context.request_digest,
    )
    _draft_attestation_key_removal(context, domain, subject)
    return True


def draft_tpm_release(context: WriteContext, domain: str, subject: str, at_ms: int) -> None:
    """Releases the node's TPM binding, if any, and invalidates its certificates from before `at_ms` (Unix time)."""
    binding = TPM_BINDING.read(context.proposal, domain, subject)
    if binding is not None:
        context.write(domain, subject, TPM_BINDING, build_released_binding(binding, at_ms))
        _draft_attestation_key_removal(context, domain, subject)


def _draft_attestation_key_removal(context: WriteContext, domain: str, subject: str) -> None:
    """Clears the attestation key from the node's baseline, but keeps the accepted measurements."""
    attestation_baseline = ATTESTATION_BASELINE.read(context.proposal, domain, subject)
    if attestation_baseline is not None and attestation_baseline.public_key:
        baseline = attestation_pb2.AttestationBaseline()
        baseline.CopyFrom(attestation_baseline)
        baseline.ClearField("public_key")
        context.write(domain, subject, ATTESTATION_BASELINE, baseline)
