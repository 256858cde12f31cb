"""Serves wipe orders to nodes that were decommissioned in an emergency, and records their confirmations.

These nodes have revoked certificates, so they can only use the enrollment listener. The node side is in
`souverix/node/work/wiping.py`.
"""

from typing import NamedTuple

from controller.auth.active_calls import ClientRejected
from controller.auth.bound_keys import check_bound_key
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.lifecycle.decommissioning import decommission_start_ms
from controller.fleet.lifecycle.stages import LifecycleStage, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.revocation.nodes import certificate_owner
from controller.fleet.state_view import StateView, get_resource_name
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


class _WipeTarget(NamedTuple):
    """A node that must wipe itself, or has done so."""

    principal: str
    lifecycle: Key[lifecycle_pb2.LifecycleState]
    order: str
    client: ClientIdentity


class WipeHandler(ServicePart):
    """Handles wipe order requests and wipe confirmations."""

    def __init__(self, replica: Replica, authenticator: CertificateAuthenticator) -> None:
        super().__init__(replica)
        self._authenticator = authenticator

    def get_order(self, certificate: bytes) -> str:
        """Returns the ID of the pending wipe order for the node that owns `certificate`.

        Raises:
            EnrollmentRejected: If no wipe is pending.
            ClientRejected: If the certificate is invalid for a reason other than revocation.
            JournalClosed: If this replica is not the leader.
        """
        self._replica.require_leader()
        target = self._find_target(self._replica.state, certificate)
        if not _is_wipe_pending(self._replica.state, target):
            raise _no_wipe_error(target.principal)
        return target.order

    async def confirm(self, request: join_pb2.ConfirmWipeRequest, source: str) -> None:
        """Records that a node has wiped itself, and retires it. Raises the errors of `get_order` and of the journal."""
        message = wiped_message(request.order, data_wiped=request.data_wiped)

        def decide(proposal: Proposal) -> None:
            target = self._find_target(proposal, request.certificate)
            public_key = parse_der(request.certificate).public_key()
            if target.order != request.order or not is_signed_by_tls_key(public_key, message, request.signature):
                raise EnrollmentRejected(
                    "WIPE_PROOF_INVALID",
                    f"the wipe confirmation from {target.principal} has an invalid signature, "
                    "or does not match the wipe request",
                )
            # A clone of an old disk may wipe itself, but must not confirm the wipe on the node's behalf.
            check_bound_key(self._state, target.client)
            if _is_wipe_pending(proposal, target):
                self._record_wipe(proposal, target, source, data_wiped=request.data_wiped)

        await self._replica.journal().submit(decide)

    def _record_wipe(self, proposal: Proposal, target: _WipeTarget, source: str, *, data_wiped: bool) -> None:
        key = target.lifecycle
        wiped_text = "keys, stored state and data" if data_wiped else "keys and stored state only"
        steps = [
            TransitionRequest(
                LifecycleTrigger.CONFIRM_DECOMMISSION_STEP,
                f"the node has deleted its {wiped_text}",
                step=lifecycle_pb2.DECOMMISSION_STEP_WIPED,
                decided_by=target.principal,
            )
        ]
        if get_lifecycle_stage(key.read(proposal)) is not LifecycleStage.RETIRED:
            controller = f"controller:{proposal.identity.controller}"
            steps.append(TransitionRequest(LifecycleTrigger.RETIRE, "wipe confirmed", decided_by=controller))
        for request in steps:
            new_state = apply_transition(key.read(proposal), request, proposal.wall_ms)
            proposal.write(*key, new_state, principal=request.decided_by)
        record = audit_pb2.AuditRecord(
            principal=target.principal,
            action="node.wiped",
            resource=get_resource_name(key.domain, key.subject),
            source=source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            message=steps[0].reason,
        )
        write_audit(proposal, record, domain=key.domain)

    def _find_target(self, state_view: StateView, certificate: bytes) -> _WipeTarget:
        """Finds the node that owns a revoked certificate. This controller must be the node's master-of-record."""
        # Accept a withdrawn CA, because the node may have been offline during a rotation, but not a compromised CA,
        # which could forge the confirmation.
        withdrawn = self._authenticator.find_withdrawn_issuer(certificate)
        former_ca = withdrawn.certificate if withdrawn and withdrawn.compromised_ms is None else None
        try:
            client = self._authenticator.authenticate_der(certificate, MAX_RECOVERY, former_ca)
        except ClientRejected as rejection:
            if rejection.reason != Reason.REVOKED.value or rejection.client is None:
                raise
            client = rejection.client
        else:
            raise _no_wipe_error(client.principal)
        node = find_node(state_view, f"nodes/{client.identity.name}")
        own_id = self._replica.config.controller.id
        if node is None or not self._state.authority.is_master_of_record(own_id, node.placement.domain):
            raise _no_wipe_error(client.principal)
        # A user, or a node in another domain, can have a certificate with the same name.
        if certificate_owner(state_view, node.placement.domain, node.subject) != (
            client.principal,
            client.identity.domain,
        ):
            raise _no_wipe_error(client.principal)
        start_ms = decommission_start_ms(self._replica.histories.get_transitions(node.subject, LIFECYCLE))
        return _WipeTarget(
            client.principal,
            Key(node.placement.domain, node.subject, LIFECYCLE),
            f"{node.placement.domain}/{node.subject}/{start_ms}",
            client,
        )


def _is_wipe_pending(state_view: StateView, target: _WipeTarget) -> bool:
    lifecycle = target.lifecycle.read(state_view)
    return lifecycle is not None and lifecycle.wipe_not_confirmed


def _no_wipe_error(principal: str) -> EnrollmentRejected:
    return EnrollmentRejected("WIPE_NOT_REQUESTED", f"no wipe is pending for {principal}")
