"""Orders a wipe of nodes that were decommissioned in an emergency, and records their confirmation.

Such a node has a revoked certificate, so it can call the enrollment listener only. `souverix/node/work/wiping.py` is
the other side.
"""

from __future__ import annotations

from typing import NamedTuple

from controller.auth.active_calls import ClientRejected
from controller.auth.bound_keys import check_bound_key
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.facts import Facts, resource_name
from controller.fleet.lifecycle.decommissioning import decommission_start_ms
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.revocation.nodes import certificate_owner
from controller.fleet.twin.node import find_node
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from federation.events.aspects import LIFECYCLE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.trust.agent_proofs import wiped_message
from souverix.trust.certificates import parse_der
from souverix.trust.errors import Reason
from souverix.trust.keys import is_signed_by_tls_key
from souverix.trust.renewal import MAX_RECOVERY
from souverix.v1 import audit_pb2, lifecycle_pb2


class _DepartingNode(NamedTuple):
    """A node that must wipe itself, or has done so."""

    principal: str
    lifecycle: Key[lifecycle_pb2.LifecycleState]
    order: str
    client: ClientIdentity


class Wipes(ServicePart):
    """The wipes of one replica."""

    def __init__(self, replica: Replica, authenticator: CertificateAuthenticator) -> None:
        super().__init__(replica)
        self._authenticator = authenticator

    def order(self, certificate: bytes) -> str:
        """Returns the id of the order for the node with this certificate. Raises `EnrollmentRejected`, `ClientRejected`,
        and `JournalClosed` on a replica that is not the leader.
        """
        self._replica.require_leader()
        departing = self._departing_node(self._replica.state, certificate)
        if not _is_open(self._replica.state, departing):
            raise _not_ordered(departing.principal)
        return departing.order

    async def confirm(self, request: join_pb2.ConfirmWipeRequest, source: str) -> None:
        """Records that a node has wiped itself, and retires it. Raises the errors of `order` and of the journal."""
        message = wiped_message(request.order, data_wiped=request.data_wiped)

        def decide(proposal: Proposal) -> None:
            departing = self._departing_node(proposal, request.certificate)
            public_key = parse_der(request.certificate).public_key()
            if departing.order != request.order or not is_signed_by_tls_key(
                public_key, message, request.signature
            ):
                raise EnrollmentRejected(
                    "WIPE_PROOF_INVALID",
                    f"{departing.principal} did not sign that it has carried out this order",
                )
            # A copy of an earlier disk may wipe itself, but does not speak for the node.
            check_bound_key(self._state, departing.client)
            if _is_open(proposal, departing):
                self._record(proposal, departing, source, data_wiped=request.data_wiped)

        await self._replica.journal().submit(decide)

    def _record(
        self, proposal: Proposal, departing: _DepartingNode, source: str, *, data_wiped: bool
    ) -> None:
        key = departing.lifecycle
        wiped_text = "keys, stored state and data" if data_wiped else "keys and stored state only"
        steps = [
            TransitionRequest(
                LifecycleTrigger.CONFIRM_DECOMMISSION_STEP,
                f"the node has deleted its {wiped_text}",
                step=lifecycle_pb2.DECOMMISSION_STEP_WIPED,
                decided_by=departing.principal,
            )
        ]
        if get_lifecycle_stage(key.read(proposal)) is not LifecycleStage.RETIRED:
            controller = f"controller:{proposal.identity.controller}"
            steps.append(
                TransitionRequest(LifecycleTrigger.RETIRE, "it is wiped", decided_by=controller)
            )
        for request in steps:
            new_state = apply_transition(key.read(proposal), request, proposal.wall_ms)
            proposal.write(*key, new_state, principal=request.decided_by)
        record = audit_pb2.AuditRecord(
            principal=departing.principal,
            action="node.wiped",
            resource=resource_name(key.domain, key.subject),
            source=source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            message=steps[0].reason,
        )
        write_audit(proposal, record, domain=key.domain)

    def _departing_node(self, facts: Facts, certificate: bytes) -> _DepartingNode:
        """Returns the node to which a revoked certificate belongs. Its domain must be decided here."""
        # The node may have been away for long, also during a rotation. A thief must not confirm its wipe.
        withdrawn = self._authenticator.withdrawn_issuer(certificate)
        former = withdrawn.certificate if withdrawn and withdrawn.stolen_ms is None else None
        try:
            client = self._authenticator.of_presented(certificate, MAX_RECOVERY, former)
        except ClientRejected as refusal:
            if refusal.reason != Reason.REVOKED.value or refusal.client is None:
                raise
            client = refusal.client
        else:
            raise _not_ordered(client.principal)
        node = find_node(facts, f"nodes/{client.identity.name}")
        own_id = self._replica.config.controller.id
        if node is None or not self._state.authority.is_decided_by(own_id, node.home.domain):
            raise _not_ordered(client.principal)
        # Another domain, or a person, can have a certificate with the same name.
        if certificate_owner(facts, node.home.domain, node.subject) != (
            client.principal,
            client.identity.domain,
        ):
            raise _not_ordered(client.principal)
        began = decommission_start_ms(self._replica.histories.of(node.subject, LIFECYCLE))
        return _DepartingNode(
            client.principal,
            Key(node.home.domain, node.subject, LIFECYCLE),
            f"{node.home.domain}/{node.subject}/{began}",
            client,
        )


def _is_open(facts: Facts, departing: _DepartingNode) -> bool:
    recorded = departing.lifecycle.read(facts)
    return recorded is not None and recorded.wipe_not_confirmed


def _not_ordered(principal: str) -> EnrollmentRejected:
    return EnrollmentRejected("WIPE_NOT_REQUESTED", f"{principal} is not to wipe itself")
