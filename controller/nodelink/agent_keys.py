"""The pinned key of each node's agent, stored as `agent_key` facts. The agent must prove that it holds this key.

The first key offered is pinned. With TLS, it must be bound to the node's certificate. Without TLS, any key is accepted
(trust on first use). The key stays pinned until an operator resets it, even if a certificate is bound to another key.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from cryptography import x509

from controller.auth.identities import ClientIdentity
from controller.fleet.attestation.bindings import build_released_binding
from controller.fleet.audit.entries import write_audit
from controller.fleet.facts import Facts, state_of, timestamp
from controller.fleet.revocation.entries import Revocations
from controller.nodelink.incidents import draft_resolution
from controller.replica.writes import WriteContext
from federation.events.aspects import AGENT_KEY, ATTESTATION_BASELINE, TPM_BINDING, TRUST_CHAIN
from federation.events.chain import compute_key_id
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.trust.errors import NameInvalid
from souverix.trust.identity import Identity
from souverix.v1 import attestation_pb2, audit_pb2, reconnect_pb2, supply_chain_pb2
from souverix.v1.trust_pb2 import InstalledTrust


def pinned_key(facts: Facts, domain: str, node: str) -> bytes:
    """Returns the pinned key, or b"" if there is none."""
    pinned = _pinned(facts, domain, node)
    return pinned.public_key if pinned is not None else b""


def is_pinned_before(facts: Facts, domain: str, node: str, at_ms: int) -> bool:
    """Returns whether the key was pinned, and last bound to a certificate, before a time."""
    pinned = _pinned(facts, domain, node)
    return pinned is not None and pinned.time.ToMilliseconds() < at_ms


def is_bound_to_certificate(facts: Facts, revocations: Revocations, domain: str, node: str) -> bool:
    """Returns whether a certificate that is not revoked is bound to the pinned key."""
    pinned = _pinned(facts, domain, node)
    if pinned is None or not pinned.certificate:
        return False
    try:
        identity = Identity.parse(pinned.certificate_identity)
        fingerprint = bytes.fromhex(pinned.certificate)
    except (NameInvalid, ValueError):
        return False
    if state_of(facts).authority.record_of(identity.domain) is None:
        # The site has moved, and the revocations of its former domain were copied along.
        identity = replace(identity, domain=domain)
    # The certificate's serial number and its chain are not stored with the key.
    start_s = pinned.certificate_lineage_start_time.seconds or pinned.time.seconds
    presented = (fingerprint, *pinned.certificate_renewed_from)
    if revocations.find((), identity.domain, identity.principal, start_s, presented) is not None:
        return False
    # If another certificate of the node was revoked later, it is not known which of the two the node uses now.
    revoked_ms = revocations.revoked_singly_ms(identity.domain, identity.principal)
    return revoked_ms < pinned.time.ToMilliseconds()


def has_encryption_key(
    facts: Facts, domain: str, node: str, key: reconnect_pb2.EncryptionKey
) -> bool:
    """Returns whether this key for secret values is recorded with the pinned key, confirmed by the same authorities.

    A renewed certificate of the node is not recorded again, because it would be a new event for each node every day.
    """
    pinned = _pinned(facts, domain, node)
    known = pinned.encryption_key if pinned is not None else reconnect_pb2.EncryptionKey()
    return known.public_key == key.public_key and known.certificates[1:] == key.certificates[1:]


def draft_pin(
    proposal: Proposal,
    domain: str,
    node: str,
    public_key: bytes,
    encryption_key: reconnect_pb2.EncryptionKey,
    certificate_owner: ClientIdentity | None = None,
) -> bytes:
    """Pins a key unless one is pinned, and notes the certificate that is bound to it and the key for secret values.

    Returns the key that is then pinned.

    The agent must have proved that it holds the key. If the key was pinned without a certificate, or a certificate of
    the node was revoked since, this binds the key to the new certificate.
    """
    pinned = pinned_key(proposal, domain, node)
    is_noted = certificate_owner is None and has_encryption_key(
        proposal, domain, node, encryption_key
    )
    if pinned and (pinned != public_key or is_noted):
        return pinned
    controller = f"controller:{proposal.identity.controller}"
    key_id = compute_key_id(public_key)
    pin = reconnect_pb2.AgentKey(
        public_key=public_key,
        key_id=key_id,
        time=timestamp(proposal.wall_ms),
        encryption_key=encryption_key if encryption_key.public_key else None,
    )
    details = {"key_id": key_id}
    if certificate_owner is not None:
        pin.certificate = details["certificate"] = certificate_owner.fingerprint
        pin.certificate_identity = str(certificate_owner.identity)
        pin.certificate_renewed_from.extend(certificate_owner.renewed_from)
        pin.certificate_lineage_start_time.seconds = certificate_owner.began_s
    mark = proposal.mark()  # The same request may have created the node.
    proposal.write(domain, f"nodes/{node}", AGENT_KEY, pin, principal=controller)
    write_audit(
        proposal,
        audit_pb2.AuditRecord(
            principal=controller,
            action="node.key_vouched" if pinned else "node.key_pinned",
            resource=f"domains/{domain}/nodes/{node}",
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details=details,
        ),
        domain=domain,
        since=mark,
    )
    return public_key


def _pinned(facts: Facts, domain: str, node: str) -> reconnect_pb2.AgentKey | None:
    found: reconnect_pb2.AgentKey | None = AGENT_KEY.read(facts, domain, f"nodes/{node}")
    return found


def is_recorded(
    facts: Facts,
    domain: str,
    node: str,
    certificate_owner: ClientIdentity,
    held: InstalledTrust | None,
) -> bool:
    """Returns whether a certificate, roots and authorities are the last recorded ones of the node's agent."""
    chain = TRUST_CHAIN.read(facts, domain, f"nodes/{node}")
    return (
        chain is not None
        and chain.fingerprint == certificate_owner.fingerprint
        and chain.issuer_domain == certificate_owner.domain
        and chain.issuer_key == certificate_owner.issuer_key
        and (chain.held if chain.HasField("held") else None) == held
    )


def draft_trust_chain(
    proposal: Proposal,
    domain: str,
    node: str,
    certificate_owner: ClientIdentity,
    certificates: Sequence[x509.Certificate],
    held: InstalledTrust | None = None,
) -> None:
    """Records a validated certificate chain, leaf first, unless it is recorded. Each new certificate is a rotation."""
    if is_recorded(proposal, domain, node, certificate_owner, held):
        return
    before = TRUST_CHAIN.read(proposal, domain, f"nodes/{node}") or facts_pb2.TrustChain()
    is_same = before.fingerprint == certificate_owner.fingerprint
    chain = facts_pb2.TrustChain(
        certificates=[_message(each) for each in certificates],
        validate_time=before.validate_time if is_same else timestamp(proposal.wall_ms),
        fingerprint=certificate_owner.fingerprint,
        rotated_from=before.rotated_from if is_same else before.fingerprint,
        issuer_key=certificate_owner.issuer_key,
        held=held,
        issuer_domain=certificate_owner.domain,
        serial_number=f"{certificates[0].serial_number:x}",
        renewed_from=certificate_owner.renewed_from,
        lineage_start_time=timestamp(certificate_owner.began_s * 1000),
    )
    principal = f"controller:{proposal.identity.controller}"
    proposal.write(domain, f"nodes/{node}", TRUST_CHAIN, chain, principal=principal)


def _message(certificate: x509.Certificate) -> supply_chain_pb2.Certificate:
    digest = certificate.signature_hash_algorithm
    message = supply_chain_pb2.Certificate(
        issuer=certificate.issuer.rfc4514_string(),
        subject=certificate.subject.rfc4514_string(),
        signature=f"{digest.name if digest else 'ed25519'}:{certificate.signature.hex()}",
    )
    message.valid_until_time.FromDatetime(certificate.not_valid_after_utc)
    return message


def draft_key_release(context: WriteContext, domain: str, subject: str, reason: str) -> bool:
    """Gives up the key of a node's agent, and resolves the incident about it. Returns False if none is bound."""
    proposal, node = context.proposal, subject.partition("/")[2]
    if not pinned_key(proposal, domain, node):
        return False
    released_key = reconnect_pb2.AgentKey(reason=reason, time=timestamp(proposal.wall_ms))
    context.write(domain, subject, AGENT_KEY, released_key)
    draft_resolution(
        proposal,
        domain,
        node,
        principal=context.principal,
        request_id=context.request_id,
        request_digest=context.request_digest,
    )
    _draft_attester_release(context, domain, subject)
    return True


def draft_tpm_release(context: WriteContext, domain: str, subject: str, at_ms: int) -> None:
    """Gives up the TPM of a node that has had one, and with it the certificates from before a time."""
    binding = TPM_BINDING.read(context.proposal, domain, subject)
    if binding is not None:
        context.write(domain, subject, TPM_BINDING, build_released_binding(binding, at_ms))
        _draft_attester_release(context, domain, subject)


def _draft_attester_release(context: WriteContext, domain: str, subject: str) -> None:
    """Removes the attester's key, which is replaced together with the agent's. The accepted measurements stay."""
    attestation_baseline = ATTESTATION_BASELINE.read(context.proposal, domain, subject)
    if attestation_baseline is not None and attestation_baseline.public_key:
        baseline = attestation_pb2.AttestationBaseline()
        baseline.CopyFrom(attestation_baseline)
        baseline.ClearField("public_key")
        context.write(domain, subject, ATTESTATION_BASELINE, baseline)
