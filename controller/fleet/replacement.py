"""Writes the records that replace a child controller, for `join` and for manual registration."""

from collections.abc import Callable
from copy import deepcopy

from cryptography import x509

from controller.fleet.trust import MAX_WITHDRAWN, DomainTrust, read_domain_trust, trust_key
from federation.events.aspects import KEY_GRANT, STREAM_REVOKED
from federation.events.chain import compute_key_id
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_key_grant, decide_revocation
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.certificates import compute_certificate_key_hash, to_der
from souverix.v1 import rotation_pb2


def has_used_keys(proposal: Proposal, domain: str, signing_key: bytes, ca: x509.Certificate | None) -> bool:
    """Returns whether the controller of `domain` has had this signing key or CA key before."""
    state, trust = proposal.state, read_domain_trust(proposal, domain)
    old_cas = (*map(compute_certificate_key_hash, trust.certificates), *trust.withdrawn) if trust else ()
    return state.keys.has_key(state.authority.records[domain].controller, compute_key_id(signing_key)) or (
        ca is not None and compute_certificate_key_hash(ca) in old_cas
    )


def write_replacement(
    write: Callable[..., object],
    proposal: Proposal,
    domain: str,
    signing_key: bytes,
    ca: x509.Certificate | None,
    *,
    rotation_id: str,
    reason: str,
) -> None:
    """Revokes the controller of `domain`, and trusts a new signing key and CA instead.

    `write` stages a domain, subject, aspect and body in `proposal`. `ca` is None for a controller without TLS.
    """
    state = proposal.state
    controller = state.authority.records[domain].controller
    revocation = decide_revocation(
        state, controller, domain, reason, is_deferred=proposal.recovery.forbids_ending_streams(controller)
    )
    grant = build_key_grant(state, controller, domain, signing_key, proposal.wall_ms, is_replacement=True)
    grant.endorsement.CopyFrom(proposal.endorse(controller, domain, signing_key))
    write(domain, f"controllers/{controller}", STREAM_REVOKED, revocation)
    write(domain, f"controllers/{controller}", KEY_GRANT, grant)
    if ca is not None:
        trust = read_domain_trust(proposal, domain) or DomainTrust.parse(CertificateAuthority(domain=domain))
        ca_record = replace_cas(trust, ca, rotation_id, proposal.wall_ms)
        ca_record.replacement_incarnation = proposal.identity.origin.incarnation
        write(*trust_key(domain), ca_record)


def replace_cas(trust: DomainTrust, ca: x509.Certificate, rotation_id: str, now_ms: int) -> CertificateAuthority:
    """Builds a CA record that looks like a finished rotation to `ca`, which nodes and children already handle."""
    ca_record = deepcopy(trust.record)
    ca_record.certificates[:] = [to_der(ca)]
    for certificate in trust.certificates:
        if not trust.is_withdrawn(certificate):
            ca_record.withdrawn.add(certificate=to_der(certificate))
    for withdrawal in ca_record.withdrawn:
        if not withdrawal.HasField("withdraw_time"):
            withdrawal.withdraw_time.FromMilliseconds(now_ms)
    del ca_record.withdrawn[:-MAX_WITHDRAWN]
    finished = rotation_pb2.ROTATION_PHASE_FINISHED
    ca_record.rotation.CopyFrom(rotation_pb2.RotationState(id=rotation_id, phase=finished, signed=True))
    ca_record.rotation.start_time.FromMilliseconds(now_ms)
    return ca_record
