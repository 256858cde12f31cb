"""Works through the checklist of decommissioning nodes, and retires them.

The steps are done in order. A node does its steps by command; if it cannot, or fails, a person must confirm the step.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import numpy as np
from google.protobuf.message import Message

from controller.fleet.commands.decommission_steps import (
    NODE_STEPS,
    build_step_command,
    extract_evidence,
)
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import command_subject, get_delivery
from controller.fleet.facts import Facts, find_conflicted_aspects, resource_name
from controller.fleet.lifecycle.decommissioning import decommission_start_ms, next_step
from controller.fleet.lifecycle.stages import LifecycleTrigger
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.revocation.nodes import build_node_revocation
from controller.fleet.twin.node import find_node
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import COMMAND, LIFECYCLE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, command_pb2, lifecycle_pb2

#: Seconds between two checks for nodes that have answered.
POLL_INTERVAL_S = 2.0

#: The key that stands for all nodes. The others are nodes ("nodes/{id}") that are decommissioned.
_ALL = "nodes"

_CERTIFICATES = lifecycle_pb2.DECOMMISSION_STEP_CERTIFICATES_REVOKED


class _Due(NamedTuple):
    """What is to be written about a node."""

    lifecycle: Key
    #: The command that asks the node to do the next step, or the revocation of its certificates. None: neither.
    fact: tuple[Key, Message] | None
    #: The step that is done then. None: the node must do it first.
    step: lifecycle_pb2.DecommissionStep | None
    evidence: Mapping[str, str]


class DecommissionReconciler(Reconciler[str]):
    """Decommissions nodes of the domains of which this controller is master-of-record."""

    needs_recovery = True

    def begin(self) -> None:
        """See `Reconciler.begin`."""
        self.queue.add(_ALL)

    def note(self, applied: AppliedCommit) -> None:
        """See `Reconciler.note`."""
        for key in applied.of(LIFECYCLE):
            self.queue.add(key.subject)

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        if key == _ALL:
            columns = self.replica.nodes.columns
            phase = lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING
            mask = columns.column("present") & (columns.column("phase") == phase)
            for subject in columns.subjects(np.flatnonzero(mask)):
                self.queue.add(subject)
            return POLL_INTERVAL_S
        is_due = self._due(StateScan(self.state), key) is not None
        return partial(self._advance, subject=key) if is_due else None

    def _due(self, facts: Facts, subject: str) -> _Due | None:
        """Returns what is to be written now, or None if others must act first."""
        node_at = find_node(facts, subject)
        if node_at is None or not self.decides(node_at.home.domain):
            return None
        key = Key(node_at.home.domain, subject, LIFECYCLE)
        step = next_step(key.read(facts))
        if step is None or find_conflicted_aspects(facts, [(key, facts.siblings(key))]):
            return None
        if step in NODE_STEPS:
            return self._due_by_node(facts, key, step)
        if step != _CERTIFICATES or self.replica.credentials is None:
            return _Due(key, None, step, {})
        now_ms = self.replica.steady_clock.now_ms()
        revoked, spec = build_node_revocation(facts, *key[:2], "the node is decommissioned", now_ms)
        # Only a controller of the issuing domain, or one above, can revoke them.
        is_own = self.state.authority.is_within(
            revoked.domain, self.replica.config.controller.domain
        )
        if not is_own or not self.replica.revocations.has_room(*revoked[:2]):
            return None
        return _Due(key, (revoked, spec), step, {"revocation": resource_name(*revoked[:2])})

    def _due_by_node(
        self, facts: Facts, key: Key, step: lifecycle_pb2.DecommissionStep
    ) -> _Due | None:
        node = key.subject.partition("/")[2]
        began = decommission_start_ms(self.replica.histories.of(key.subject, LIFECYCLE))
        command = build_step_command(node, step, began, self.me, self.replica.steady_clock.now_ms())
        issued = Key(key.domain, command_subject(command.command_id), COMMAND)
        if facts.winner(issued) is None:
            return _Due(key, (issued, command), None, {})
        delivery = get_delivery(facts, DeliveryTarget(key.domain, command.command_id, node))
        is_done = delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED
        return _Due(key, None, step, extract_evidence(delivery)) if is_done else None

    def _advance(self, proposal: Proposal, subject: str) -> None:
        due = self._due(proposal, subject)
        if due is None:
            return
        if due.fact is not None:
            key, body = due.fact
            proposal.write(*key, body, principal=self.principal)
        if due.step is None:
            return
        record = audit_pb2.AuditRecord(
            action="node.decommission_step",
            resource=resource_name(due.lifecycle.domain, subject),
            reason=lifecycle_pb2.DecommissionStep.Name(due.step),
            details=due.evidence,
        )
        reason = ", ".join(f"{name} {value}" for name, value in due.evidence.items())
        confirm = TransitionRequest(
            LifecycleTrigger.CONFIRM_DECOMMISSION_STEP, reason, step=due.step
        )
        self._transition(proposal, due.lifecycle, confirm)
        if next_step(due.lifecycle.read(proposal)) is None:
            retire = TransitionRequest(LifecycleTrigger.RETIRE, "the whole checklist is done")
            self._transition(proposal, due.lifecycle, retire)
        self.audit(proposal, due.lifecycle.domain, record)

    def _transition(self, proposal: Proposal, key: Key, request: TransitionRequest) -> None:
        new_state = apply_transition(key.read(proposal), request, proposal.wall_ms)
        new_state.decided_by = self.principal
        proposal.write(*key, new_state, principal=self.principal)
