"""Records the updates that are sent to nodes, so that attestation accepts the resulting measurement changes.

The rules are in `controller/fleet/attestation/baseline.py`.
"""

from collections.abc import Iterable
from functools import reduce
from typing import NamedTuple

from controller.fleet.attestation.baseline import CONFIGURATION, FILES, Update, add_planned_update
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.record import read_baseline
from controller.fleet.dispatch.desired_state import DesiredStates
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
    journal: Journal, state_view: StateView, desired_states: DesiredStates, applies: Iterable[PlannedApply]
) -> None:
    """Commits the updates that may change pinned measurements. Await this before sending the updates to the nodes.

    `desired_states` must be built from the same `state_view`.
    """
    updates: dict[tuple[str, str], list[Update]] = {}
    for domain, node, config in applies:
        pinned_registers = resolve_attestation_policy(state_view, domain).pinned
        if pinned_registers and config.ByteSize():
            new_updates = [
                _restrict_to_pinned(pinned_registers, candidate)
                for candidate in desired_states.planned_updates(domain, node, config)
            ]
            if _add_to_baseline(state_view, domain, node, new_updates) is not None:
                updates[domain, node] = new_updates

    def draft(proposal: Proposal) -> None:
        principal = f"controller:{proposal.identity.controller}"
        for (domain, node), new_updates in updates.items():
            for update in new_updates:
                update.send_time.CopyFrom(timestamp(proposal.wall_ms))
            baseline = _add_to_baseline(proposal, domain, node, new_updates)
            if baseline is not None:
                key = Key(domain, f"nodes/{node}", ATTESTATION_BASELINE)
                proposal.write(*key, baseline, principal=principal)

    if updates:
        await commit(journal, draft)


def _add_to_baseline(
    state_view: StateView, domain: str, node: str, new_updates: Iterable[Update]
) -> attestation_pb2.AttestationBaseline | None:
    """Returns the node's baseline with the updates added, or None if adding them changes nothing."""
    subject = f"nodes/{node}"
    old_baseline = read_baseline(state_view, domain, subject)
    new_baseline = reduce(add_planned_update, new_updates, old_baseline)
    if new_baseline is old_baseline:
        return None
    message = attestation_pb2.AttestationBaseline()
    recorded_baseline = ATTESTATION_BASELINE.read(state_view, domain, subject)
    if recorded_baseline is not None:
        message.CopyFrom(recorded_baseline)
    del message.updates[:]
    message.updates.extend(new_baseline.updates)
    return message


def _restrict_to_pinned(pinned_registers: frozenset[str], update: Update) -> Update:
    """Restricts an update's measurements to the pinned registers, in place, and returns the update.

    The configuration measurement is always derived from the configuration hash; an artifact cannot declare it.
    """
    declarable_registers = pinned_registers - {CONFIGURATION}
    registers = [
        measurement for measurement in update.measurements.registers if measurement.register in declarable_registers
    ]
    if CONFIGURATION in pinned_registers and (update.config_hash or update.is_removal):
        registers.append(attestation_pb2.RegisterValue(register=CONFIGURATION, value=update.config_hash))
    files = list(update.measurements.files) if FILES in pinned_registers else []
    update.ClearField("measurements")
    if registers or files:
        update.measurements.registers.extend(registers)
        update.measurements.files.extend(files)
    return update
