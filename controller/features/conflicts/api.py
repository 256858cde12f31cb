"""ConflictService: lists and watches conflicts, and resolves them by restoring or merging values."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.features.conflicts.comparison import build_restore_diff, compare_conflict, find_merge_blocker
from controller.features.conflicts.messages import build_conflict_message, get_conflict_state, is_same_write
from controller.fleet.state_view import StateView, committed_state, find_node_placement, get_conflict_ledger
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
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import InvalidField, InvalidWrite, NotFound, WrongState
from federation.events.aspects import AUTHORITY, CONFLICT, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Siblings, compute_conflict_id, compute_etag, pick_winner
from federation.fields.documents import EVERY_FIELD
from federation.fields.values import conflicting_writes, find_merged_writes
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.node_chains import get_next_epoch
from souverix.internal.v1 import records_pb2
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
        is_domain_in_scope = _build_conflict_domain_filter(self._replica, request, caller)
        state_view: StateView = self._state
        if request.HasField("as_of_time"):
            state_view = await read_past_conflicts(self._replica, is_domain_in_scope, parse_as_of_time_ms(request))
        records = get_conflict_ledger(state_view).recorded
        if request.unstored_merges_only:
            records = await _select_unstored_merges(state_view, is_domain_in_scope)
        newest_first = sorted(
            f"{END_OF_TIME - write.hlc:017x}/{conflict_id}"
            for conflict_id, (key, write) in records.items()
            if is_domain_in_scope(key.domain)
            and (not request.states or get_conflict_state(state_view, conflict_id) in request.states)
        )
        response: conflict_pb2.ListConflictsResponse = paginate(
            request,
            newest_first,
            lambda sort_key: build_conflict_message(state_view, sort_key.partition("/")[2]),
            total_size=len(newest_first),
        )
        if request.unstored_merges_only:
            unrecorded_keys = {conflict.key for conflict in get_conflict_ledger(state_view).unrecorded.values()}
            response.unrecorded_merge_count = sum(
                is_domain_in_scope(key.domain) and _has_unstored_merge(state_view, key)
                for key in unrecorded_keys.difference(key for key, _ in records.values())
            )
        return response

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
        is_domain_in_scope = _build_conflict_domain_filter(self._replica, request, caller)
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
        """Resolves a conflict by writing one of its values, which differs from the others only in the contested fields.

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
        old_and_new_value: list[Any] = []

        def decide(context: WriteContext) -> None:
            values = _require_open_values(context.proposal, conflict_id, key)
            _check_etag(context.proposal, key, request.etag)
            selected_write = next(value for value in values if is_same_write(value, selected_value))
            self._check_moved_node(context.proposal, key, caller, is_winner=selected_write is values[0])
            body = selected_write.body()
            if key.aspect == PLACEMENT:  # Nodes reject frames from an earlier epoch.
                body.epoch = get_next_epoch(*(value.body_as(PLACEMENT).epoch for value in values))
            old_and_new_value[:] = key.read(context.proposal), body
            context.write(*key, body, decides=EVERY_FIELD)

        response: conflict_pb2.RestoreConflictValueResponse = await write(
            self._replica,
            request,
            caller,
            key.domain,
            f"domains/{key.domain}/{key.subject}",
            decide,
            lambda _, reply: reply.conflict.CopyFrom(build_conflict_message(state, conflict_id)),
        )
        if caller.is_first_release_cli:  # It would warn about the field.
            response.ClearField("diff")
        elif old_and_new_value and not response.HasField("diff"):  # A forwarded write returns its own diff.
            response.diff.CopyFrom(await asyncio.to_thread(build_restore_diff, key.aspect, *old_and_new_value))
        return response

    async def merge_conflict(
        self, request: conflict_pb2.MergeConflictRequest, caller: Caller
    ) -> conflict_pb2.MergeConflictResponse:
        """Writes a value that combines the changes of all sides. After an automatic merge, that is the current value.

        Raises `WrongState` if a later write has resolved the conflict, or if its values cannot be merged.
        """
        conflict_id, key = self._find_conflict(request.name)
        comparison, merged_value = await compare_conflict(self._replica, conflict_id)
        if merged_value is not None:
            await TemplateChecker().check(merged_value)
        was_merged = self._state.conflicts.recorded[conflict_id][1].body_as(CONFLICT).merged
        is_already_stored = False

        # Raise blockers only inside the write: the request may be a retry, or may be forwarded to a controller that
        # retains more history.
        def decide(context: WriteContext) -> None:
            nonlocal is_already_stored
            proposal = context.proposal
            has_conflict = bool(conflicting_writes(key, proposal.siblings(key), proposal.state.rank))
            # Any record of the key stores its merged value, because the record of the latest merge may be missing.
            is_unstored = _has_unstored_merge(proposal, key)
            is_merged = not has_conflict and (was_merged or is_unstored)
            is_already_stored = is_merged and not is_unstored
            if not is_merged:
                _require_open_values(proposal, conflict_id, key)
            value = key.read(proposal) if is_merged else merged_value
            if (blocker := find_merge_blocker(proposal, key)) or value is None:
                raise WrongState(
                    f"cannot keep both: {blocker or comparison.merge_blocker or 'the values have changed'}",
                    subject=key.subject,
                    domain=key.domain,
                    next_step=f"choose one of the values in `souverixctl describe conflict {conflict_id}`",
                )
            _check_etag(proposal, key, request.etag)
            context.write(*key, value, decides=EVERY_FIELD)

        def fill_reply(state_view: StateView, reply: conflict_pb2.MergeConflictResponse) -> None:
            reply.conflict.CopyFrom(build_conflict_message(self._state, conflict_id))
            if is_already_stored:
                reply.already_stored = not caller.is_first_release_cli
            elif comparison.HasField("merged"):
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


def _build_conflict_domain_filter(replica: Replica, request: Any, caller: Caller) -> Callable[[str], bool]:
    """Returns a predicate for the domains in a request's scope.

    Retired domains are excluded unless requested, because their conflicts cannot be resolved.
    """
    is_domain_in_scope, retired_domains = domain_filter(replica, request, caller), replica.state.authority.retired
    requested_domains = {request.domain, *retired_since(replica.state, request)}
    return lambda domain: is_domain_in_scope(domain) and (domain not in retired_domains or domain in requested_domains)


def _has_unstored_merge(state_view: StateView, key: Key) -> bool:
    """Returns whether the value of a key that is still in use exists only as a merge of concurrent writes."""
    merged_writes = find_merged_writes(key, state_view.siblings(key), committed_state(state_view).rank)
    return bool(merged_writes) and not find_merge_blocker(state_view, key)


async def _select_unstored_merges(
    state_view: StateView, is_domain_in_scope: Callable[[str], bool]
) -> dict[str, tuple[Key, Write]]:
    """Returns the newest record of each key that has an unstored merge, by conflict ID."""
    recorded = get_conflict_ledger(state_view).recorded
    newest = {key: (conflict_id, write) for conflict_id, (key, write) in recorded.items()}
    return {
        conflict_id: (key, write)
        async for key, (conflict_id, write) in iter_in_slices(newest.items())
        if is_domain_in_scope(key.domain) and _has_unstored_merge(state_view, key)
    }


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


def _require_open_values(state_view: StateView, conflict_id: str, key: Key) -> Siblings:
    """Returns the concurrent values of an open conflict. Raises `WrongState` if the conflict is resolved."""
    values = conflicting_writes(key, state_view.siblings(key), committed_state(state_view).rank)
    if values and compute_conflict_id(key, tuple(value.dot for value in values)) == conflict_id:
        return values
    ledger = committed_state(state_view).conflicts
    newer_id = ledger.open_keys.get(key) if values else None
    was_merged = ledger.recorded[conflict_id][1].body_as(CONFLICT).merged
    outcome = "merged automatically in" if was_merged else "already resolved by a later write to"
    next_step = f"see the newer conflicts/{newer_id}" if newer_id else "write a new value instead"
    raise WrongState(
        f"conflicts/{conflict_id} was {outcome} {key.subject}; {next_step}", subject=key.subject, domain=key.domain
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
    if request.controller not in (controllers := sorted({value.controller for value in record.siblings})):
        raise InvalidWrite(
            f"the conflict has no value from {request.controller}; specify one of: {', '.join(controllers)}",
            field="controller",
        )
    choices = ", ".join(f"{value.controller}:{value.sequence}" for value in record.siblings)
    values = "several values" if matches else f"no value {request.sequence}"
    raise InvalidWrite(
        f"the conflict has {values} from {request.controller}; specify the controller and sequence "
        f"number of one of: {choices}",
        field="sequence" if matches else "controller",
    )
