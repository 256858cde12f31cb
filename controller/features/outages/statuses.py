"""Finds out what has become of an outage's decisions: whether each was confirmed or overruled."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from controller.features.conflicts.messages import build_conflict_message
from controller.features.outages.consequences import find_conflicts, iter_unconfirmed
from controller.fleet.audit.names import audit_resource_name
from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from souverix.manual_changes import paths_overlap
from souverix.v1 import audit_pb2, conflict_pb2, outage_pb2


async def add_statuses(
    decisions: Iterable[outage_pb2.OutageDecision], state: FederationState, event_ranges: Mapping[StreamId, range]
) -> None:
    """Sets the status of each decision. `event_ranges` has the sequence numbers of the outage's events, by stream."""
    unconfirmed = {(stream.origin.controller, name) async for stream, name in iter_unconfirmed(state, event_ranges)}
    confirmed_writers = {
        (stream.origin.controller, stream.domain)
        for stream, sequences in event_ranges.items()
        if sequences and state.confirmations.confirmed_sequences.get(stream, 0) >= sequences[0]
    }
    decisions_by_resource = defaultdict(list)
    for decision in decisions:
        record = decision.entry.record
        resources = {change.resource or record.resource for change in record.changes} or {record.resource}
        for resource in resources:
            decisions_by_resource[resource].append(decision)
        if any((decision.entry.controller, resource) in unconfirmed for resource in resources):
            decision.status = outage_pb2.DECISION_STATUS_UNCONFIRMED
        elif record.reason == "UNCONFIRMED" and (decision.entry.controller, decision.entry.domain) in confirmed_writers:
            decision.status = outage_pb2.DECISION_STATUS_CONFIRMED
    # Open conflicts come last, so that they take precedence.
    for conflict_id, key in reversed(await find_conflicts(state, event_ranges)):
        resource = audit_resource_name(key.domain, key.subject)
        if resource in decisions_by_resource:
            conflict = build_conflict_message(state, conflict_id)
            for decision in decisions_by_resource[resource]:
                if status := _find_conflict_status(conflict, decision.entry, resource):
                    decision.status, decision.conflict = status, conflict.name


def _find_conflict_status(
    conflict: conflict_pb2.Conflict, entry: audit_pb2.AuditEntry, resource: str
) -> outage_pb2.DecisionStatus | None:
    """Returns the status that a conflict gives an entry, or None if the entry has changed no field that it lost."""
    side = next((value for value in conflict.values if value.controller == entry.controller), None)
    if side is None or conflict.merged:
        return None
    is_open = conflict.state == conflict_pb2.CONFLICT_STATE_OPEN
    if not conflict.fields:  # One value wins as a whole.
        fields = [] if is_open and side.winner else [conflict.aspect]
    else:  # The record of a resolved conflict does not say which side has lost each field.
        fields = [
            field.field for field in conflict.fields if not is_open or side.controller in field.overruled_controllers
        ]
    changes = (change for change in entry.record.changes if (change.resource or entry.record.resource) == resource)
    if not any(paths_overlap(change.field, field) for change in changes for field in fields):
        return None
    return outage_pb2.DECISION_STATUS_OVERRULED if is_open else outage_pb2.DECISION_STATUS_CONFLICT_RESOLVED
