"""Replaces the controller of a child domain that has lost its host and its backups.

The domain and its controller keep their IDs. A single commit revokes the old signing keys, withdraws the old CAs, and
trusts the new host's key and CA. Every event that reached this controller stays valid. The new host starts with an
empty log in a new key generation, and recovers that history through normal sync.
"""

import asyncio
from functools import partial

from cryptography import x509

from controller.fleet.declared_secrets import secrets_in_domain
from controller.fleet.enrollment.enrollments import read_issued_certificate
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.replacement import has_used_keys, write_replacement
from controller.fleet.state_view import exists
from controller.fleet.twin.domain import is_known_domain
from controller.nodelink.agent_keys import is_bound_to_certificate, pinned_key
from controller.replica.replica import Replica
from federation.events.identifiers import get_controller_id_for_domain
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.trust.secret_values import parse_key_domain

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
        return (
            f"domain {domain} has no controller named {get_controller_id_for_domain(domain)}; for a custom "
            "ID, use `souverixctl federation register-child --replace`"
        )
    if not table.is_master_of_record(issuer := table.records[parent].controller, parent):
        return f"only the master-of-record of {parent} may revoke keys; transfer {parent} to {issuer} first"
    return ""


def write_controller_replacement(
    proposal: Proposal, domain: str, signing_key: bytes, ca: x509.Certificate, *, token_id: str, reason: str
) -> None:
    """Adds writes to the proposal that replace a child controller's keys with `signing_key` and `ca`.

    Raises `EnrollmentRejected` if the controller of `domain` cannot be replaced, or has used either key before.
    """
    state, controller = proposal.state, get_controller_id_for_domain(domain)
    if blocker := find_replacement_blocker(state, domain, proposal.identity.domain):
        raise EnrollmentRejected("REPLACEMENT_REJECTED", blocker, domain=domain)
    if has_used_keys(proposal, domain, signing_key, ca):
        raise EnrollmentRejected(
            "REPLACEMENT_REJECTED",
            f"{controller} has used this signing key or CA key before; join with an empty data "
            "directory, and use a new key if you pass --ca-key",
            domain=domain,
        )
    write = partial(proposal.write, principal=f"token:{token_id}")
    write_replacement(write, proposal, domain, signing_key, ca, rotation_id=token_id, reason=reason)


async def build_key_loss_report(replica: Replica, domain: str) -> join_pb2.Replacement:
    """Lists the secrets and node certificates that depend on the private keys of the controller of `domain`."""
    state, report = replica.state, join_pb2.Replacement()
    served_domains = state.authority.find_domains_represented_by(get_controller_id_for_domain(domain))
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
            elif pinned_key(state_view, served_domain, node) or read_issued_certificate(state_view, domain, node):
                _append_within_limit(report.nodes_to_enroll, node)
    return report


def _append_within_limit(names: join_pb2.NameList, name: str) -> None:
    """Counts a name, and appends it to the list unless the list has reached its size limit."""
    is_complete = names.total == len(names.names)
    if is_complete and names.ByteSize() + len(name.encode()) <= MAX_LIST_BYTES:
        names.names.append(name)
    names.total += 1
