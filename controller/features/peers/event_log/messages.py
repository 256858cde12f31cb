"""Converts log entries to API messages. A value is redacted unless `LogEventValue` has a field for its type."""

from typing import Any

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.peers.event_log.scan import LogEntry
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.state_view import set_time, timestamp
from controller.replica.replica import Replica
from controller.replica.writes import caller_request_id
from controller.rpc.redaction import redact_secrets
from federation.errors import InvalidWrite
from federation.events.aspects import ATTESTATION_POLICY, PLACEMENT, SUPPLY_POLICY
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write, stream_to_message
from federation.events.identifiers import Lane
from federation.events.invalid_values import MAX_SECONDS
from federation.events.names import format_event_name
from federation.rules.validity import FINAL_REASONS
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.state import FederationState
from souverix.unknown_fields import has_unknown_fields
from souverix.v1 import event_log_pb2, options_pb2

#: A name is much longer than its stored form, so a forged context could otherwise exceed the message size limit.
MAX_CONTEXT_EVENTS = 256

#: The last name segment of each resource that exists once per domain, by event type. Its subject is the domain.
SINGLETON_NAMES: dict[str, str] = {ATTESTATION_POLICY: "attestation-policy", SUPPLY_POLICY: "supply-policy"}

_VALUE_FIELDS = event_log_pb2.LogEventValue.DESCRIPTOR.fields_by_name


def decode_entry(state: FederationState, entry: LogEntry) -> Write | None:
    """Returns an entry's event, or None if the event is pruned or cannot be decoded."""
    try:
        return state.decoder.decode(entry.stream, entry.sequence, entry.raw)
    except InvalidWrite:
        return None


def build_log_event(replica: Replica, caller: Caller, entry: LogEntry, write: Write | None) -> event_log_pb2.LogEvent:
    """Builds the message for an entry whose stream the caller may read. `write` is the result of `decode_entry`."""
    stream = entry.stream
    event = event_log_pb2.LogEvent(
        name="" if entry.is_truncated else format_event_name(stream, entry.sequence),
        stream=stream_to_message(stream),
        sequence=entry.sequence,
        log_offset=entry.offset,
        receive_time=timestamp(entry.commit_time_ms),
        pruned_count=entry.pruned_count,
    )
    event.state, event.state_reason = _find_state(replica.state, entry)
    if write is None:
        return event
    event.resource = audit_resource_name(stream.domain, write.subject)
    if singleton := SINGLETON_NAMES.get(write.aspect):
        event.resource += f"/{singleton}"
    event.type = write.aspect
    set_time(event.write_time, min(hlc_to_ms(write.hlc), MAX_SECONDS * 1000))
    event.hybrid_timestamp = write.hlc
    event.causal_context.extend(
        format_event_name(stream._replace(origin=dot.origin), dot.sequence)
        for dot in write.context[:MAX_CONTEXT_EVENTS]
    )
    event.term.extend(write.term)
    event.principal = write.principal
    event.request_id = caller_request_id(write.request_id)
    event.unconfirmed = write.unconfirmed
    if _can_read_value(replica, caller, stream.domain, write):
        _set_value(event, write)
    else:
        event.redacted = True
    redact_secrets(event)
    return event


def _find_state(state: FederationState, entry: LogEntry) -> tuple[event_log_pb2.LogEventState, str]:
    """Returns an entry's current state, and the reason for that state."""
    if entry.pruned_count:
        return event_log_pb2.LOG_EVENT_STATE_PRUNED, ""
    if entry.is_truncated:
        return event_log_pb2.LOG_EVENT_STATE_VOID, "FORK_REPAIR"
    if entry.stream in state.validity.truncated_late:  # Undecided until the state has been rebuilt.
        return event_log_pb2.LOG_EVENT_STATE_UNSPECIFIED, ""
    stream_state = state.streams[entry.stream]
    if stream_state.has_skipped(entry.sequence):
        return event_log_pb2.LOG_EVENT_STATE_VOID, "DISCARDED"
    if entry.sequence <= stream_state.applied:
        return event_log_pb2.LOG_EVENT_STATE_APPLIED, ""
    if stream_state.quarantine_reason in FINAL_REASONS:
        return event_log_pb2.LOG_EVENT_STATE_VOID, stream_state.quarantine_reason
    if stream_state.quarantine_reason:
        return event_log_pb2.LOG_EVENT_STATE_QUARANTINED, stream_state.quarantine_reason
    return event_log_pb2.LOG_EVENT_STATE_PENDING, stream_state.waiting_reason


def _can_read_value(replica: Replica, caller: Caller, domain: str, write: Write) -> bool:
    if write.aspect not in _VALUE_FIELDS:
        return False
    if write.aspect == PLACEMENT:
        return replica.authorizer.allows(Role.VIEWER, caller, write.body_as(PLACEMENT).domain)
    if write.aspect.lane is Lane.TELEMETRY:
        # An upstream log still has the observations that arrived before the domain restricted them.
        own_domain = replica.config.controller.domain
        return not any(
            restricting_domain(replica.state, OBSERVATIONS, domain, reader_domain)
            for reader_domain in (own_domain, caller.issued_by or own_domain)
        )
    return True


def _set_value(event: event_log_pb2.LogEvent, write: Write) -> None:
    """Copies the fields that the stored body shares by name with its public message, except the withheld ones."""
    body, value = write.body(), getattr(event.value, write.aspect)
    options: Any = _VALUE_FIELDS[write.aspect].GetOptions()
    withheld_names = options.Extensions[options_pb2.withheld]
    event.withheld_fields.extend(field.name for field, _ in body.ListFields() if field.name in withheld_names)
    public_fields = {
        field.name: getattr(body, field.name)
        for field in body.DESCRIPTOR.fields
        if field.name in value.DESCRIPTOR.fields_by_name
        and field.name not in withheld_names
        and (not field.has_presence or body.HasField(field.name))
    }
    value.CopyFrom(type(value)(**public_fields))
    # Fields from a newer release cannot be searched for secrets.
    if has_unknown_fields(body):
        value.DiscardUnknownFields()
        event.withheld_fields.append("unknown_fields")
