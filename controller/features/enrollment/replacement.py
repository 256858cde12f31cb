"""Replaces the controller of a child domain that has lost its host and its backups.

The domain and its controller keep their IDs. A single commit revokes the old signing keys, withdraws the old CAs, and
trusts the new host's key and CA. Every event that reached this controller stays valid. The new host starts with an
empty log in a new key generation, and recovers that history through normal sync.
"""

from __future__ import annotations

import asyncio
from copy import deepcopy

from cryptography import x509

from controller.fleet.declared_secrets import secrets_in_domain
from controller.fleet.enrollment.enrollments import read_issued_certificate
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.recovery import is_recovering
from controller.fleet.state_view import exists
from controller.fleet.trust import MAX_WITHDRAWN, DomainTrust, read_domain_trust, trust_key
from controller.fleet.twin.domain import is_known_domain
from controller.nodelink.agent_keys import is_bound_to_certificate, pinned_key
from controller.replica.replica import Replica
from federation.events.aspects import KEY_GRANT, STREAM_SEALED
from federation.events.chain import compute_key_id
from federation.events.identifiers import get_controller_id_for_domain
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_key_grant, decide_revocation
from souverix.agent.v1 import join_pb2
from souverix.internal.v1.facts_pb2 import CertificateAuthority
from souverix.trust.certificates import compute_certificate_key_hash, to_der
from souverix.trust.secret_values import parse_key_domain
from souverix.v1 import rotation_pb2

#: Size limit for each list in the loss report, which keeps the response within the limit in `souverix.join.child`.
MAX_LIST_BYTES = 8 * 1024


def find_replacement_blocker(state: FederationState, domain: str, parent: str) -> str:
    """Returns the reason why `parent` cannot replace the controller of `domain`, or an empty string if it can."""
    table = state.authority
    record = table.get_record(domain)
    is_child = record is not None and record.parent == parent
    if is_child and domain in table.retired:
        return f"domain {domain} is retired, and its ID cannot be reused"
    if record is None or not is_child or not is_known_domain(state, domain):
        return f"{parent} has no child domain {domain}"
    if record.controller != get_controller_id_for_domain(domain):
        return f"domain {domain} has no controller named {get_controller_id_for_domain(domain)}"
    if not table.is_master_of_record(issuer := table.records[parent].controller, parent):
        return f"only the master-of-record of {parent} may revoke keys; transfer {parent} to {issuer} first"
    return ""


def write_controller_replacement(
    proposal: Proposal,
    domain: str,
    signing_key: bytes,
    ca: x509.Certificate,
    *,
    token_id: str,
    reason: str,
) -> None:
    """Adds writes to the proposal that replace a child controller's keys with `signing_key` and `ca`.

    Raises `EnrollmentRejected` if the controller of `domain` cannot be replaced, or has used either key before.
    """
    state, controller = proposal.state, get_controller_id_for_domain(domain)
    if blocker := find_replacement_blocker(state, domain, proposal.identity.domain):
        raise EnrollmentRejected("REPLACEMENT_REJECTED", blocker, domain=domain)
    trust = read_domain_trust(proposal, domain) or DomainTrust.parse(
        CertificateAuthority(domain=domain)
    )
    old_cas = (*map(compute_certificate_key_hash, trust.certificates), *trust.withdrawn)
    if (
        state.keys.has_key(controller, compute_key_id(signing_key))
        or compute_certificate_key_hash(ca) in old_cas
    ):
        raise EnrollmentRejected(
            "REPLACEMENT_REJECTED",
            f"{controller} has used this signing key or CA key before; join with an empty data "
            "directory, and use a new key if you pass --ca-key",
            domain=domain,
        )
    revocation = decide_revocation(
        state, controller, domain, reason, is_recovering=is_recovering(state, proposal.identity)
    )
    grant = build_key_grant(
        state, controller, domain, signing_key, proposal.wall_ms, is_replacement=True
    )
    grant.endorsement.CopyFrom(proposal.endorse(controller, domain, signing_key))
    subject, principal = f"controllers/{controller}", f"token:{token_id}"
    proposal.write(domain, subject, STREAM_SEALED, revocation, principal=principal)
    proposal.write(domain, subject, KEY_GRANT, grant, principal=principal)
    ca_record = _replace_cas(trust, ca, token_id, proposal.wall_ms)
    ca_record.replacement_incarnation = proposal.identity.origin.incarnation
    proposal.write(*trust_key(domain), ca_record, principal=principal)


def _replace_cas(
    trust: DomainTrust, ca: x509.Certificate, rotation_id: str, now_ms: int
) -> CertificateAuthority:
    """Builds a CA record that looks like a finished rotation to `ca`, which nodes and children already handle."""
    ca_record = deepcopy(trust.fact)
    ca_record.certificates[:] = [to_der(ca)]
    for certificate in trust.certificates:
        if not trust.is_withdrawn(certificate):
            ca_record.withdrawn.add(certificate=to_der(certificate))
    for withdrawal in ca_record.withdrawn:
        if not withdrawal.HasField("withdraw_time"):
            withdrawal.withdraw_time.FromMilliseconds(now_ms)
    del ca_record.withdrawn[:-MAX_WITHDRAWN]
    finished = rotation_pb2.ROTATION_PHASE_FINISHED
    ca_record.rotation.CopyFrom(
        rotation_pb2.RotationState(id=rotation_id, phase=finished, signed=True)
    )
    ca_record.rotation.start_time.FromMilliseconds(now_ms)
    return ca_record


async def build_key_loss_report(replica: Replica, domain: str) -> join_pb2.Replacement:
    """Lists the secrets and node certificates that depend on the private keys of the controller of `domain`."""
    state, report = replica.state, join_pb2.Replacement()
    served_domains = state.authority.find_domains_represented_by(
        get_controller_id_for_domain(domain)
    )
    for subdomain in state.authority.list_subtree(domain):
        for secret in secrets_in_domain(state, subdomain):
            if parse_key_domain(secret.key) in served_domains:
                _append_within_limit(report.lost_secrets, f"{secret.resource}: {secret.field}")
        await asyncio.sleep(0)
    for served_domain in sorted(served_domains):
        for subject in sorted(state.iter_subjects(served_domain, "nodes")):
            await asyncio.sleep(0)
            state_view, node = StateScan(state), subject.removeprefix("nodes/")
            if not exists(state_view, served_domain, subject):
                continue
            if is_bound_to_certificate(state_view, replica.revocations, served_domain, node):
                _append_within_limit(report.recoverable_nodes, node)
            elif pinned_key(state_view, served_domain, node) or read_issued_certificate(
                state_view, domain, node
            ):
                _append_within_limit(report.nodes_to_enroll, node)
    return report


def _append_within_limit(names: join_pb2.NameList, name: str) -> None:
    """Counts a name, and appends it to the list unless the list has reached its size limit."""
    is_complete = names.total == len(names.names)
    if is_complete and names.ByteSize() + len(name.encode()) <= MAX_LIST_BYTES:
        names.names.append(name)
    names.total += 1
