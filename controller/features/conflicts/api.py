"""ConflictService: lists and watches conflicts, and resolves them by restoring or merging values."""

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any

from google.protobuf import json_format

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.features.conflicts.comparison import compare_conflict, find_merge_blocker
from controller.fleet.state_view import StateView, committed_state, find_node_placement, get_conflict_ledger, timestamp
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.fields import parse_resource_id
from controller.replica.node_rules import check_etag
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.admission.table import RULES, aspects_to_check
from controller.rpc.history import parse_as_of_time_ms, read_past_conflicts
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import paginate
from controller.rpc.scopes import domain_filter, retired_since
from controller.rpc.services import ServicePart
from controller.rpc.template_checks import TemplateChecker
from controller.rpc.watches import Watch, to_watch_response
from controller.rpc.writes import write
from federation.errors import InvalidField, InvalidWrite, NotFound, WrongState
from federation.events.aspects import AUTHORITY, CONFLICT, PLACEMENT
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.invalid_values import remove_invalid
from federation.events.merge import WIN_EXPLANATIONS, Siblings, compute_conflict_id, compute_etag, pick_winner
from federation.fields.values import conflicting_writes
from federation.state.applied import AppliedCommit
from federation.state.conflicts import build_conflict_values, format_value_event_name, get_recorded_win_reason
from federation.state.state import FederationState
from federation.writes.node_chains import get_next_epoch
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.unknown_fields import format_paths, iter_unknown
from souverix.v1 import conflict_pb2

#: Greater than every timestamp. Subtracting from it sorts the newest first, in the ascending order that
#: page tokens need.
END_OF_TIME = 1 << 64


class ConflictService(ServicePart):
    """Implements the ConflictService RPCs."""

    async def list_conflicts(
        self, request: conflict_pb2.ListConflictsRequest, caller: Caller
    ) -> conflict_pb2.ListConflictsResponse:
        """Returns a page of recorded conflicts, newest first. Supports point-in-time queries with `as_of_time`."""
        is_domain_in_scope = _build_conflict_domain_filter(self._replica, request)
        state_view: StateView = self._state
        if request.HasField("as_of_time"):
            state_view = await read_past_conflicts(self._replica, is_domain_in_scope, parse_as_of_time_ms(request))
        newest_first = sorted(
            f"{END_OF_TIME - write.hlc:017x}/{conflict_id}"
            for conflict_id, (key, write) in get_conflict_ledger(state_view).recorded.items()
            if is_domain_in_scope(key.domain)
            and (not request.states or _get_conflict_state(state_view, conflict_id) in request.states)
        )
        return paginate(
            request,
            newest_first,
            lambda sort_key: build_conflict_message(state_view, sort_key.partition("/")[2]),
            total_size=len(newest_first),
        )

    async def get_conflict(
        self, request: conflict_pb2.GetConflictRequest, caller: Caller
    ) -> conflict_pb2.GetConflictResponse:
        """Returns one conflict, and what each side changed."""
        conflict_id, _ = self._find_conflict(request.name)
        conflict = build_conflict_message(self._state, conflict_id)
        comparison = await compare_conflict(self._replica, conflict_id)
        return conflict_pb2.GetConflictResponse(conflict=conflict, comparison=comparison.message)

    async def watch_conflicts(
        self, request: conflict_pb2.WatchConflictsRequest, caller: Caller
    ) -> AsyncIterator[conflict_pb2.WatchConflictsResponse]:
        """Streams the open conflicts, followed by changes. A resumed watch starts with the changes since its token."""
        is_domain_in_scope = _build_conflict_domain_filter(self._replica, request)
        replica = self._replica
        # A client that resumes may have missed a resolution.
        include_resolved = request.include_resolved or bool(request.resume_token)
        view = _ConflictView(replica.state, is_domain_in_scope, include_resolved=include_resolved)
        watch = Watch(replica, view, request)
        async for event in watch.events(request.resume_token):
            yield to_watch_response(event, conflict_pb2.WatchConflictsResponse)

    async def restore_conflict_value(
        self, request: conflict_pb2.RestoreConflictValueRequest, caller: Caller
    ) -> conflict_pb2.RestoreConflictValueResponse:
        """Resolves a conflict by writing one of its values again, which supersedes all concurrent values.

        Raises `InvalidField` if no controller is specified, and `WrongState` if values of this kind cannot be restored.
        """
        state = self._state
        conflict_id, key = self._find_conflict(request.name)
        if not request.controller:
            raise InvalidField("controller", "is required to select the value to restore")
        if key.aspect == AUTHORITY:
            raise WrongState(
                f"cannot restore the authority record of {key.domain}; resolve this conflict with an "
                "authority transfer (TransferAuthority)",
                domain=key.domain,
            )
        if not aspects_to_check(key):
            raise WrongState(
                f"the {key.aspect} of {key.subject} cannot be restored; write a new value instead", domain=key.domain
            )
        selected_value = _select_value(state.conflicts.recorded[conflict_id][1].body_as(CONFLICT), request)

        def decide(context: WriteContext) -> None:
            values = _require_open_values(context.proposal, conflict_id, key)
            _check_etag(context.proposal, key, request.etag)
            selected_write = next(value for value in values if _is_same_write(value, selected_value))
            self._check_moved_node(context.proposal, key, caller, is_winner=selected_write is values[0])
            body = selected_write.body()
            if key.aspect == PLACEMENT:  # Nodes reject frames from an earlier epoch.
                body.epoch = get_next_epoch(*(value.body_as(PLACEMENT).epoch for value in values))
            context.write(*key, body)

        return await write(
            self._replica,
            request,
            caller,
            key.domain,
            f"domains/{key.domain}/{key.subject}",
            decide,
            lambda _, reply: reply.conflict.CopyFrom(build_conflict_message(state, conflict_id)),
        )

    async def merge_conflict(
        self, request: conflict_pb2.MergeConflictRequest, caller: Caller
    ) -> conflict_pb2.MergeConflictResponse:
        """Resolves a conflict by writing a value that combines the changes of all sides.

        Raises `WrongState` if the conflict is no longer open, or if its values cannot be merged.
        """
        conflict_id, key = self._find_conflict(request.name)
        comparison, merged_value = await compare_conflict(self._replica, conflict_id)
        if merged_value is not None:
            await TemplateChecker().check(merged_value)

        # Raise blockers only inside the write: the request may be a retry, or may be forwarded to a controller that
        # retains more history.
        def decide(context: WriteContext) -> None:
            _require_open_values(context.proposal, conflict_id, key)
            _check_etag(context.proposal, key, request.etag)
            if blocker := comparison.merge_blocker or find_merge_blocker(context.proposal, key):
                raise WrongState(
                    f"cannot keep both: {blocker}",
                    subject=key.subject,
                    domain=key.domain,
                    next_step=f"choose one of the values in `souverixctl describe conflict {conflict_id}`",
                )
            context.write(*key, merged_value)

        def fill_reply(state_view: StateView, reply: conflict_pb2.MergeConflictResponse) -> None:
            reply.conflict.CopyFrom(build_conflict_message(self._state, conflict_id))
            if merged_value is not None:
                reply.merged.CopyFrom(comparison.merged)

        resource = f"domains/{key.domain}/{key.subject}"
        return await write(self._replica, request, caller, key.domain, resource, decide, fill_reply)

    def _check_moved_node(self, state_view: StateView, key: Key, caller: Caller, *, is_winner: bool) -> None:
        """Restricts restoring a value in a domain that the node has moved out of.

        Such a write is copied to the node's current domain and bypasses that domain's rules. Therefore only the winning
        value may be restored, and the caller needs the role in both domains. Raises `AccessDenied` or `WrongState`.
        """
        placement = find_node_placement(state_view, key.subject, lived_in=key.domain)
        if placement is None or placement.domain == key.domain or key.aspect == PLACEMENT:
            return
        role = RULES[aspects_to_check(key)[0]].role
        if not (
            is_known_domain(state_view, placement.domain)
            and self._replica.authorizer.allows(role, caller, placement.domain)
        ):
            raise AccessDenied(
                f"{key.subject} has moved out of domain {key.domain}; resolving this conflict "
                f"requires the {role.label} role in both the old and the new domain, and a controller "
                "that knows both",
                principal=caller.principal,
                role=role.label,
            )
        if not is_winner:
            raise WrongState(
                f"{key.subject} has moved to domain {placement.domain}; make the change in that domain, "
                "and restore the winning value to resolve this conflict",
                subject=key.subject,
                domain=placement.domain,
            )

    def _find_conflict(self, name: str) -> tuple[str, Key]:
        conflict_id = parse_resource_id(name, "conflicts")
        entry = self._state.conflicts.recorded.get(conflict_id)
        if entry is None:
            raise NotFound(f"{name} not found on this controller", subject=name)
        return conflict_id, entry[0]


def _build_conflict_domain_filter(replica: Replica, request: Any) -> Callable[[str], bool]:
    """Returns a predicate for the domains in a request's scope.

    Retired domains are excluded unless requested, because their conflicts cannot be resolved.
    """
    is_domain_in_scope, retired_domains = domain_filter(replica, request), replica.state.authority.retired
    requested_domains = {request.domain, *retired_since(replica.state, request)}
    return lambda domain: is_domain_in_scope(domain) and (domain not in retired_domains or domain in requested_domains)


class _ConflictView:
    """The watch view of open, new and resolved conflicts. Items are identified by resource name."""

    def __init__(self, state: FederationState, covers_domain: Callable[[str], bool], *, include_resolved: bool) -> None:
        self._state = state
        self._covers = covers_domain
        self._include_resolved = include_resolved
        #: The ID of each key's open conflict, as of the previous commit.
        self._open_ids = dict(state.conflicts.open_keys)

    def items(self) -> Iterable[str]:
        """Returns the names of the conflicts in the initial state."""
        ledger = self._state.conflicts
        return [
            f"conflicts/{conflict_id}"
            for conflict_id, (key, _) in ledger.recorded.items()
            if self._covers(key.domain) and (self._include_resolved or ledger.open_keys.get(key) == conflict_id)
        ]

    def touched(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the conflicts that a commit recorded, opened or resolved, or whose winner it may have changed."""
        ledger = self._state.conflicts
        conflict_ids = [key.subject.partition("/")[2] for key in applied.select_keys(CONFLICT)]
        for key in applied.keys:
            if key in self._open_ids:
                conflict_ids.append(self._open_ids.pop(key))
            if key in ledger.open_keys:
                self._open_ids[key] = ledger.open_keys[key]
                conflict_ids.append(ledger.open_keys[key])
        for conflict_id in conflict_ids:
            if conflict_id in ledger.recorded and self._covers(ledger.recorded[conflict_id][0].domain):
                yield f"conflicts/{conflict_id}"

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        """Returns whether a conflict was recorded, or its values changed."""
        key, _ = self._state.conflicts.recorded[item.partition("/")[2]]
        domains = self._state.domains_of_subject.get(item, ())
        return missed.includes(key) or any(missed.find_subject_keys(domain, item) for domain in domains)

    def show(self, item: str) -> conflict_pb2.Conflict:
        """Returns the current state of a conflict."""
        return build_conflict_message(self._state, item.partition("/")[2])


def _get_conflict_state(state_view: StateView, conflict_id: str) -> conflict_pb2.ConflictState:
    conflicts = get_conflict_ledger(state_view)
    key, _ = conflicts.recorded[conflict_id]
    is_open = conflicts.open_keys.get(key) == conflict_id
    return conflict_pb2.CONFLICT_STATE_OPEN if is_open else conflict_pb2.CONFLICT_STATE_RESOLVED


def build_conflict_message(state_view: StateView, conflict_id: str) -> conflict_pb2.Conflict:
    """Builds the API message for a recorded conflict."""
    key, write = get_conflict_ledger(state_view).recorded[conflict_id]
    is_globally_named = key.subject.startswith(("nodes/", "domains/"))
    conflict = conflict_pb2.Conflict(
        name=f"conflicts/{conflict_id}",
        domain=key.domain,
        resource=key.subject if is_globally_named else f"domains/{key.domain}/{key.subject}",
        aspect=key.aspect,
        state=_get_conflict_state(state_view, conflict_id),
        record_time=timestamp(hlc_to_ms(write.hlc)),
    )
    if conflict.state == conflict_pb2.CONFLICT_STATE_OPEN:
        # A timestamp cap or an authority transfer may have changed the winner since the conflict was recorded.
        rank = committed_state(state_view).rank
        values = build_conflict_values(key, conflicting_writes(key, state_view.siblings(key), rank), rank)
    else:
        records = committed_state(state_view).table.peek(key.domain, write.subject).get(CONFLICT, ())
        full_record = next((record for record in records if record.dot == write.dot), write)
        values = list(full_record.body_as(CONFLICT).siblings)
    conflict.values.extend(_build_value_message(state_view, key, value) for value in values)
    if reason := get_recorded_win_reason(values):
        conflict.win_reason, conflict.win_explanation = reason, WIN_EXPLANATIONS[reason]
    return conflict


def _build_value_message(
    state_view: StateView, key: Key, recorded_value: records_pb2.RecordedValue
) -> conflict_pb2.ConflictValue:
    value = conflict_pb2.ConflictValue(
        principal=recorded_value.principal,
        controller=recorded_value.controller,
        sequence=recorded_value.sequence,
        winner=recorded_value.winner,
        unconfirmed=recorded_value.unconfirmed,
        event=format_value_event_name(key.domain, key.aspect, recorded_value),
    )
    if recorded_value.effective_hlc:
        value.write_time.CopyFrom(timestamp(hlc_to_ms(recorded_value.effective_hlc)))
    event = _find_event(state_view, key, recorded_value)
    if event.WhichOneof("body") == key.aspect:
        body = getattr(event, key.aspect)
        remove_invalid(body)
        value.value.SetInParent()  # Distinguishes an empty value from an unknown one.
        value.value.update(json_format.MessageToDict(body, preserving_proto_field_name=True))
        if unknown_paths := format_paths(iter_unknown(body, enums=False)):
            value.value["fields_from_newer_release"] = unknown_paths
    return value


def _find_event(state_view: StateView, key: Key, recorded_value: records_pb2.RecordedValue) -> event_pb2.Event:
    """Finds a value's event in the conflict record or among the current writes. Returns an empty event if not found."""
    raw_events = (write.raw for write in state_view.siblings(key) if _is_same_write(write, recorded_value))
    return event_pb2.Event.FromString(recorded_value.event or next(raw_events, b""))


def _is_same_write(write: Write, recorded_value: records_pb2.RecordedValue) -> bool:
    event_id = (*write.origin, write.sequence)
    return event_id == (recorded_value.controller, recorded_value.incarnation, recorded_value.sequence)


def _require_open_values(state_view: StateView, conflict_id: str, key: Key) -> Siblings:
    """Returns the concurrent values of an open conflict. Raises `WrongState` if the conflict is resolved."""
    values = conflicting_writes(key, state_view.siblings(key), committed_state(state_view).rank)
    if values and compute_conflict_id(key, tuple(value.dot for value in values)) == conflict_id:
        return values
    newer_id = committed_state(state_view).conflicts.open_keys.get(key) if values else None
    next_step = f"see the newer conflicts/{newer_id}" if newer_id else "write a new value instead"
    raise WrongState(
        f"conflicts/{conflict_id} was already resolved by a later write to {key.subject}; {next_step}",
        subject=key.subject,
        domain=key.domain,
    )


def _check_etag(state_view: StateView, key: Key, expected_etag: str) -> None:
    siblings = state_view.siblings(key)
    etag = compute_etag(siblings, pick_winner(key, siblings, committed_state(state_view).rank))
    check_etag(expected_etag, etag, f"{key.subject} {key.aspect}")


def _select_value(
    record: records_pb2.ConflictRecord, request: conflict_pb2.RestoreConflictValueRequest
) -> records_pb2.RecordedValue:
    matches = [
        value
        for value in record.siblings
        if value.controller == request.controller and request.sequence in (0, value.sequence)
    ]
    if len(matches) == 1:
        return matches[0]
    choices = ", ".join(f"{value.controller}:{value.sequence}" for value in record.siblings)
    values = "several values" if matches else f"no value {request.sequence or ''}".strip()
    raise InvalidWrite(
        f"the conflict has {values} from {request.controller}; specify the controller and sequence "
        f"number of one of: {choices}",
        field="sequence" if matches else "controller",
    )
