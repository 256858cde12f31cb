"""Records the updates that are sent to nodes, so that attestation accepts the resulting measurement changes.

The rules are in `controller/fleet/attestation/baseline.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from typing import NamedTuple

from controller.fleet.assignment.desired_state import DesiredStates
from controller.fleet.attestation.baseline import CONFIGURATION, FILES, Update, add_planned_update
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.record import read_baseline
from controller.fleet.state_view import StateView, timestamp
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit
from federation.events.aspects import ATTESTATION_BASELINE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.v1 import attestation_pb2


class PlannedApply(NamedTuple):
    """A configuration that is about to be sent to a node."""

    domain: str
    node: str
    apply: action_pb2.ResolvedConfig


async def record_planned_updates(
    journal: Journal, state_view: StateView, desired: DesiredStates, applies: Iterable[PlannedApply]
) -> None:
    """Commits the updates that may change pinned measurements. Await this before sending the updates to the nodes.

    `desired` must be built from the same `state_view`.
    """
    updates: dict[tuple[str, str], list[Update]] = {}
    for domain, node, config in applies:
        pinned = resolve_attestation_policy(state_view, domain).pinned
        if pinned and config.ByteSize():
            planned = [
                _restrict_to_pinned(pinned, candidate)
                for candidate in desired.planned_updates(domain, node, config)
            ]
            if _add_to_baseline(state_view, domain, node, planned) is not None:
                updates[domain, node] = planned

    def draft(proposal: Proposal) -> None:
        principal = f"controller:{proposal.identity.controller}"
        for (domain, node), planned in updates.items():
            for update in planned:
                update.send_time.CopyFrom(timestamp(proposal.wall_ms))
            baseline = _add_to_baseline(proposal, domain, node, planned)
            if baseline is not None:
                key = Key(domain, f"nodes/{node}", ATTESTATION_BASELINE)
                proposal.write(*key, baseline, principal=principal)

    if updates:
        await commit(journal, draft)


def _add_to_baseline(
    state_view: StateView, domain: str, node: str, planned: Iterable[Update]
) -> attestation_pb2.AttestationBaseline | None:
    """Returns the node's baseline with the updates added, or None if adding them changes nothing."""
    subject = f"nodes/{node}"
    before = read_baseline(state_view, domain, subject)
    after = reduce(add_planned_update, planned, before)
    if after is before:
        return None
    message = attestation_pb2.AttestationBaseline()
    recorded = ATTESTATION_BASELINE.read(state_view, domain, subject)
    if recorded is not None:
        message.CopyFrom(recorded)
    del message.updates[:]
    message.updates.extend(after.updates)
    return message


def _restrict_to_pinned(pinned: frozenset[str], update: Update) -> Update:
    """Restricts an update's measurements to the pinned registers, in place, and returns the update.

    The configuration measurement is always derived from the configuration hash; an artifact cannot declare it.
    """
    declarable = pinned - {CONFIGURATION}
    registers = [
        measurement
        for measurement in update.measurements.registers
        if measurement.register in declarable
    ]
    if CONFIGURATION in pinned and (update.config_hash or update.is_removal):
        registers.append(
            attestation_pb2.RegisterValue(register=CONFIGURATION, value=update.config_hash)
        )
    files = list(update.measurements.files) if FILES in pinned else []
    update.ClearField("measurements")
    if registers or files:
        update.measurements.registers.extend(registers)
        update.measurements.files.extend(files)
    return update
