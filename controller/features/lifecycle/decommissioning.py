"""Runs the decommissioning checklist for each decommissioning node, then retires the node.

Steps run in order. Steps that run on the node are sent to it as commands. If the node cannot run a step or the step
fails, a user must confirm the step manually.
"""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import numpy as np
from google.protobuf.message import Message

from controller.fleet.commands.decommission_steps import NODE_STEPS, build_step_command, extract_evidence
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_command_subject, get_delivery
from controller.fleet.commands.rejections import read_key_resets
from controller.fleet.lifecycle.decommissioning import decommission_start_ms, next_step
from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.revocation.nodes import build_node_revocation
from controller.fleet.state_view import StateView, find_conflicted_aspects, get_resource_name
from controller.fleet.twin.node import find_node
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import COMMAND, LIFECYCLE, PLACEMENT
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, command_pb2, lifecycle_pb2

#: Seconds between checks for command results, while any node is decommissioning.
POLL_INTERVAL_S = 2.0

#: The queue key that triggers a scan of all nodes. Other keys are node subjects ("nodes/{id}").
_ALL_NODES = "nodes"

_REVOKE_CERTIFICATES_STEP = lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED


class _DecommissionAction(NamedTuple):
    """The writes that advance a node's decommissioning."""

    lifecycle: Key
    #: The command for the node's next step, or the revocation of its certificates, or None if neither is needed.
    record: tuple[Key, Message] | None
    #: The step to mark as complete, or None if the node has yet to run it.
    step: lifecycle_pb2.DecommissionStep | None
    evidence: Mapping[str, str]


class DecommissionReconciler(Reconciler[str]):
    """Decommissions nodes in the domains for which this controller is master-of-record."""

    needs_recovery = True

    def enqueue_initial(self) -> None:
        """Queues a scan of all nodes."""
        self.queue.add(_ALL_NODES)

    @listens_to(Topic.AUTHORITY_CHANGES, LIFECYCLE, PLACEMENT)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the nodes that a commit left with a step to do. A scan follows, and covers authority transfers."""
        self.queue.add(_ALL_NODES, POLL_INTERVAL_S)
        for key in applied.select_keys(LIFECYCLE):
            if self.has_authority(key.domain) and next_step(key.read(self.state)) is not None:
                self.queue.add(key.subject)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Advances one node's decommissioning, or queues all decommissioning nodes if `key` is `_ALL_NODES`."""
        if key == _ALL_NODES:
            nodes = self.replica.nodes
            columns = nodes.columns
            phase = lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING
            mask = columns.column("present") & (columns.column("phase") == phase)
            for subject in columns.subjects(np.flatnonzero(mask)):
                self.queue.add(subject)
            is_complete = nodes.has_caught_up and not nodes.freshness().pending
            return None if is_complete and not mask.any() else POLL_INTERVAL_S
        is_due = self._plan_action(StateScan(self.state), key) is not None
        return partial(self._advance, subject=key) if is_due else None

    def _plan_action(self, state_view: StateView, subject: str) -> _DecommissionAction | None:
        """Returns the next action, or None if progress depends on the node, a user or another controller."""
        location = find_node(state_view, subject)
        if location is None or not self.has_authority(location.placement.domain):
            return None
        key = Key(location.placement.domain, subject, LIFECYCLE)
        step = next_step(key.read(state_view))
        if step is None or find_conflicted_aspects(state_view, [(key, state_view.siblings(key))]):
            return None
        if step in NODE_STEPS:
            return self._plan_node_step(state_view, key, step)
        if step != _REVOKE_CERTIFICATES_STEP or self.replica.credentials is None:
            return _DecommissionAction(key, None, step, {})
        now_ms = self.replica.steady_clock.now_ms()
        revocation_key, spec = build_node_revocation(state_view, *key[:2], "the node is decommissioned", now_ms)
        # Only the issuing domain's controller or an upstream controller can revoke the certificates.
        can_revoke = self.state.authority.is_within(revocation_key.domain, self.replica.config.controller.domain)
        if not can_revoke or not self.replica.revocations.has_capacity(*revocation_key[:2]):
            return None
        return _DecommissionAction(
            key, (revocation_key, spec), step, {"revocation": get_resource_name(*revocation_key[:2])}
        )

    def _plan_node_step(
        self, state_view: StateView, key: Key, step: lifecycle_pb2.DecommissionStep
    ) -> _DecommissionAction | None:
        """Plans a step that runs on the node: sends its command, or completes it once the command has succeeded."""
        node = key.subject.partition("/")[2]
        start_ms = decommission_start_ms(self.replica.histories.get_transitions(key.subject, LIFECYCLE))
        command = build_step_command(node, step, start_ms, self.controller_id, self.replica.steady_clock.now_ms())
        command_key = Key(key.domain, get_command_subject(command.command_id), COMMAND)
        if state_view.winner(command_key) is None:
            command.agent_key_resets.update(read_key_resets(state_view, key.domain, [node]))
            return _DecommissionAction(key, (command_key, command), None, {})
        delivery = get_delivery(state_view, DeliveryTarget(key.domain, command.command_id, node))
        is_done = delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED
        return _DecommissionAction(key, None, step, extract_evidence(delivery)) if is_done else None

    def _advance(self, proposal: Proposal, subject: str) -> None:
        """Performs the next decommissioning step, and retires the node after the last step."""
        action = self._plan_action(proposal, subject)
        if action is None:
            return
        if action.record is not None:
            key, body = action.record
            proposal.write(*key, body, principal=self.principal)
        if action.step is None:
            return
        record = audit_pb2.AuditRecord(
            action="node.decommission_step",
            resource=get_resource_name(action.lifecycle.domain, subject),
            reason=lifecycle_pb2.DecommissionStep.Name(action.step),
            details=action.evidence,
        )
        reason = ", ".join(f"{name} {value}" for name, value in action.evidence.items())
        confirm = TransitionRequest(LifecycleTrigger.CONFIRM_DECOMMISSION_STEP, reason, step=action.step)
        self._transition(proposal, action.lifecycle, confirm)
        if next_step(action.lifecycle.read(proposal)) is None:
            retire = TransitionRequest(LifecycleTrigger.RETIRE, "all decommissioning steps are complete")
            self._transition(proposal, action.lifecycle, retire)
        self.audit(proposal, action.lifecycle.domain, record)

    def _transition(self, proposal: Proposal, key: Key, request: TransitionRequest) -> None:
        new_state = apply_transition(key.read(proposal), request, proposal.wall_ms)
        new_state.decided_by = self.principal
        proposal.write(*key, new_state, principal=self.principal)
