"""Issues, cancels, lists and watches commands. `controller/fleet/commands` selects the targets."""

import functools
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing

from google.protobuf.message import Message

from controller.auth.authorizer import DomainVisibility, is_always_visible
from controller.auth.caller import Caller
from controller.features.commands.outputs import read_delivery
from controller.features.commands.targets import find_held_targets, find_matching_nodes, forecast_targets
from controller.features.commands.waits import DeliveryForecaster
from controller.features.nodes.reads import take_node_snapshot
from controller.fleet.assignment.backlog_holds import list_last_hold_hlcs
from controller.fleet.assignment.restore_review import find_last_hold_hlc
from controller.fleet.backlog_status import HeldWork
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.issuing import build_command_records, derive_command_id
from controller.fleet.commands.messages import (
    FINISHED,
    build_command_view,
    command_from_record,
    count_awaited_targets,
    get_command_subject,
    get_delivery_key,
    get_delivery_state,
    iter_command_records,
    list_targets,
)
from controller.fleet.commands.rejections import read_key_resets
from controller.fleet.commands.targets import count_subtree_targets, resolve_targets
from controller.fleet.gate.rules import Gate
from controller.fleet.resource import JOB_KIND
from controller.fleet.state_view import StateView
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.hops import estimate_unscheduled_delay_ms, is_behind_air_gap
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import check_etag, get_current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext, audit_override, require_same_request
from controller.rpc.admission.freeze_checks import OVERRIDING_ROLE
from controller.rpc.audited_calls import ReadAudit
from controller.rpc.current_reads import require_current_domains
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import paginate, paginate_in_slices, parse_page
from controller.rpc.request_fields import check_selections
from controller.rpc.scopes import DomainScope, domain_filter
from controller.rpc.services import ServicePart
from controller.rpc.watches import Watch, build_token_expired_error, to_watch_response
from controller.rpc.writes import write
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import DomainOutOfScope, InvalidField, NotFound, WrongState
from federation.events.aspects import COMMAND, COMMAND_CANCEL
from federation.events.clock import ms_to_hlc
from federation.events.identifiers import Key
from federation.limits.values import check_text
from federation.state.applied import AppliedCommit
from souverix.v1 import command_pb2

#: Sort rank of each delivery state for `failures_first`. Unlisted states are failures and have rank 0.
_FAILURES_FIRST_RANKS = {
    command_pb2.DELIVERY_STATE_PENDING: 1,
    command_pb2.DELIVERY_STATE_DISPATCHED: 1,
    command_pb2.DELIVERY_STATE_CANCELLED: 2,
    command_pb2.DELIVERY_STATE_SUCCEEDED: 3,
}


class CommandService(ServicePart):
    """Implements the CommandService RPCs."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._read_audit = ReadAudit(replica)

    async def issue_command(
        self, request: command_pb2.IssueCommandRequest, caller: Caller
    ) -> command_pb2.IssueCommandResponse:
        """Issues a command to the target nodes. A retry with the same request ID returns the original command."""
        self._replica.require_leader()
        check_selections(request)  # Before the targets are resolved, which would report a less helpful error.
        command_id = derive_command_id(caller.principal, request.request_id or secrets.token_hex(16))
        subject = get_command_subject(command_id)
        is_visible = self._replica.authorizer.build_visibility_predicate(caller)
        existing_targets = {
            domain: tuple(command_write.body().nodes)
            for domain, command_write in iter_command_records(self._state, command_id)
            if is_visible(domain)
        }
        nodes_by_domain = existing_targets or await self._resolve_targets(request.targets, caller)
        held_changes: list[command_pb2.HeldChange] = []
        if request.action.apply_desired_state.lift_hold and not existing_targets:
            backlog_changes = await self._describe_backlog_lifts(nodes_by_domain)
            snapshot = await self._take_snapshot(list(nodes_by_domain))
            nodes_by_domain, held_changes = find_held_targets(snapshot, nodes_by_domain, backlog_changes)
        now_ms = wall_clock_ms()
        forecaster = DeliveryForecaster(self._replica, now_ms)
        latest_delivery_ms = max(
            forecaster.latest_delivery_ms(*domain_nodes, request.semantics) for domain_nodes in nodes_by_domain.items()
        )
        # An unscheduled link extends only the lifetime of the domains behind it, so that no other node acts weeks late.
        wait_ms = {
            domain: max(0, latest_delivery_ms - now_ms)
            + estimate_unscheduled_delay_ms(self._state.authority, self._own_domain, domain)
            for domain in nodes_by_domain
        }
        records = build_command_records(
            request,
            command_id,
            nodes_by_domain,
            self._replica.config.controller.id,
            now_ms,
            caller.traceparent,
            wait_ms,
            certificate=caller.certificate,
            key_resets={
                domain: read_key_resets(self._state, domain, nodes) for domain, nodes in nodes_by_domain.items()
            },
        )
        for domain, record in records.items() if held_changes else ():
            record.last_hold_hlc = find_last_hold_hlc(self._state, domain, record.nodes)
            record.last_backlog_hold_hlcs.update(list_last_hold_hlcs(self._state))

        def decide(context: WriteContext) -> None:
            existing_write = context.proposal.winner(Key(next(iter(records)), subject, COMMAND))
            if existing_write is not None:
                # Commands are retained longer than request IDs, so check a retry against the stored command.
                require_same_request(existing_write.request_digest, request.request_id, context.request_digest)
                return
            counts = count_subtree_targets(self._state.authority, nodes_by_domain)
            for domain, record in records.items():
                if request.override_constraints:
                    authorizer = self._replica.authorizer
                    record.override_domain = authorizer.find_highest_domain_with_role(OVERRIDING_ROLE, caller, domain)
                context.write(domain, subject, COMMAND, record, subtree_target_counts=counts[domain])
            if request.override_constraints:
                audit_override(context, caller, records, subject, request.override_constraints)

        def fill_reply(current_records: StateView, reply: command_pb2.IssueCommandResponse) -> None:
            can_read = functools.cache(is_visible)
            reply.command.CopyFrom(_require_command(current_records, command_id, records, can_read))
            _set_connected_expire_time(reply.command, current_records, can_read, records)
            reply.held_changes.extend(held_changes)
            if existing_targets or reply.command.deliveries.pending < reply.command.target_count:
                self._add_waits(reply.command, can_read)
            else:
                for domain, nodes in nodes_by_domain.items():
                    expire_ms = records[domain].expire_time.ToMilliseconds()
                    reply.command.waits.extend(forecaster.predict_waits(domain, nodes, expire_ms))

        domain = next(iter(records))
        reply: command_pb2.IssueCommandResponse = await write(
            self._replica, request, caller, domain, subject, decide, fill_reply, needs_authority=False
        )
        if request.validate_only:
            snapshot = await self._take_snapshot(list(records))
            gate = Gate(self._state, self._replica.nodes.groups.find_known_nodes, snapshot.now_ms, has_links=True)
            for domain, record in records.items():
                command = command_from_record(domain, record, ms_to_hlc(snapshot.now_ms))
                reply.forecasts.append(await forecast_targets(snapshot, self._state, gate, command))
        return reply

    def _add_waits(self, command: command_pb2.Command, is_visible: DomainVisibility) -> None:
        """Fills in `command.waits` with the reasons why deliveries of a committed command are still pending."""
        if not command.deliveries.pending:
            return
        forecaster = DeliveryForecaster(self._replica, command.issue_time.ToMilliseconds())
        for domain, command_write in iter_command_records(self._state, command.id):
            record = command_write.body()
            pending_nodes = [
                node
                for node in (record.nodes if is_visible(domain) else ())
                if get_delivery_state(self._state, get_delivery_key(DeliveryTarget(domain, command.id, node)))
                == command_pb2.DELIVERY_STATE_PENDING
            ]
            expire_ms = record.expire_time.ToMilliseconds()
            command.waits.extend(forecaster.predict_waits(domain, pending_nodes, expire_ms))

    async def _resolve_targets(self, targets: command_pb2.Targets, caller: Caller) -> dict[str, tuple[str, ...]]:
        """Returns the target node IDs, grouped by domain. Propagates errors from `resolve_targets`."""
        if targets.filter:
            if targets.nodes:
                raise InvalidField("targets.filter", "cannot be combined with a list of nodes")
            scope = command_pb2.Targets(domain=self._own_domain, include_subtree=True)
            domains = DomainScope(self._replica, targets if targets.domain else scope, caller).domains()
            node_ids = find_matching_nodes(await self._take_snapshot(domains), domains, targets.filter)
            if not node_ids and self._replica.nodes.freshness().pending:
                raise NotFound(
                    "no nodes match the filter yet, but this controller is still processing changes to nodes"
                )
            if not node_ids:
                raise NotFound("no nodes match the filter")
            targets = command_pb2.Targets(nodes=node_ids)
        return resolve_targets(self._state, self._own_domain, targets)

    async def _describe_backlog_lifts(self, nodes_by_domain: Mapping[str, Sequence[str]]) -> dict[str, str]:
        """Returns, by node ID, what a lift would release from an incomplete backlog."""
        descriptions = {}
        for domain, nodes in nodes_by_domain.items() if self._state.backlog_holds else ():
            held_work = HeldWork(self._state, domain)
            async for node in iter_in_slices(nodes):
                if description := held_work.describe_lift(node):
                    descriptions[node] = description
        return descriptions

    async def _take_snapshot(self, domains: list[str]) -> Snapshot:
        await self._replica.nodes.catch_up()
        return take_node_snapshot(self._replica, get_current_freshness(self._replica), domains)

    async def cancel_command(
        self, request: command_pb2.CancelCommandRequest, caller: Caller
    ) -> command_pb2.CancelCommandResponse:
        """Requests cancellation of a command's unfinished deliveries, or of the delivery to one node."""
        command_id = parse_resource_id(request.name, "commands")
        check_text(request.reason, "reason")
        _require_command(self._state, command_id)

        def decide(context: WriteContext) -> None:
            command = _require_command(context.proposal, command_id)
            check_etag(request.etag, command.etag, request.name)
            if command.done and not command.hidden_target_count:
                raise WrongState(
                    f"cannot cancel {request.name}: the command has already finished", subject=request.name
                )
            for domain in self._find_cancellable_domains(context, command_id, request.node):
                cancellations = read_cancellations(context.proposal, domain, request.name)
                if not cancellations.covers(request.node):
                    cancel_request = cancellations.build_request(command_id, request.reason, request.node)
                    context.write(domain, request.name, COMMAND_CANCEL, cancel_request)

        def fill_reply(state_view: StateView, reply: command_pb2.CancelCommandResponse) -> None:
            reply.command.CopyFrom(_require_command(state_view, command_id))

        domain = next(domain for domain, _ in iter_command_records(self._state, command_id))
        return await write(
            self._replica, request, caller, domain, request.name, decide, fill_reply, needs_authority=False
        )

    async def get_command(
        self, request: command_pb2.GetCommandRequest, caller: Caller
    ) -> command_pb2.GetCommandResponse:
        """Returns one command, as far as the caller may read it."""
        is_visible = self._replica.authorizer.build_visibility_predicate(caller)
        command = _require_command(self._state, parse_resource_id(request.name, "commands"), is_visible=is_visible)
        _set_connected_expire_time(command, self._state, is_visible)
        self._add_waits(command, is_visible)
        return command_pb2.GetCommandResponse(command=command)

    async def list_commands(
        self, request: command_pb2.ListCommandsRequest, caller: Caller
    ) -> command_pb2.ListCommandsResponse:
        """Returns a page of commands, newest first."""
        in_scope = domain_filter(self._replica, request, caller)
        is_visible = self._replica.authorizer.build_visibility_predicate(caller)
        commands, after = self._state.table.commands, parse_page(request).after
        if request.job:
            JOB_KIND.parse_name(request.job)
        # Most commands succeed, so a node's index is the more selective one for that state.
        prefers_node_index = request.node and command_pb2.DELIVERY_STATE_SUCCEEDED in request.states
        if request.states and not prefers_node_index:
            positions = commands.iter_by_state(in_scope, request.states, after)
        else:
            positions = commands.iter_newest(in_scope, after, request.node)

        def read_command(position: str) -> command_pb2.Command | None:
            command_id = position.partition("/")[2]
            if caller.requires_current:
                # Check before filtering, because a stale delivery can also be the reason for omitting a command.
                domains = filter(is_visible, commands.find_domains(get_command_subject(command_id)))
                require_current_domains(get_current_freshness(self._replica), domains)
            return self._get_if_matching(request, caller, command_id, in_scope, is_visible)

        reply: command_pb2.ListCommandsResponse = await paginate_in_slices(
            request,
            positions,
            read_command,
            slice_size=1,  # One command can need 10,000 reads from the store.
        )
        await self._audit_log_reads(caller, request, (command.delivery for command in reply.commands))
        return reply

    async def list_deliveries(
        self, request: command_pb2.ListDeliveriesRequest, caller: Caller
    ) -> command_pb2.ListDeliveriesResponse:
        """Returns a page of the deliveries that the caller may read. Raises `NotFound` if the command is unknown."""
        command_id = parse_resource_id(request.name, "commands")
        is_visible = functools.cache(self._replica.authorizer.build_visibility_predicate(caller))
        targets = {target.node: target for target in list_targets(self._state, command_id) if is_visible(target.domain)}
        if not targets:
            raise _not_found_error(command_id)

        # Validating a script's JSON result is slow, so only the deliveries on the page are read in full.
        def get_state(target: DeliveryTarget) -> command_pb2.DeliveryState:
            return get_delivery_state(self._state, get_delivery_key(target))

        if request.failures_first:
            targets = {
                f"{_FAILURES_FIRST_RANKS.get(get_state(target), 0)}{node}": target for node, target in targets.items()
            }

        def get_if_matching(key: str) -> command_pb2.Delivery | None:
            is_match = not request.states or get_state(targets[key]) in request.states
            return read_delivery(self._replica, caller, targets[key]) if is_match else None

        reply: command_pb2.ListDeliveriesResponse = paginate(request, sorted(targets), get_if_matching)
        await self._audit_log_reads(caller, request, reply.deliveries)
        return reply

    async def watch_deliveries(
        self, request: command_pb2.WatchDeliveriesRequest, caller: Caller
    ) -> AsyncIterator[command_pb2.WatchDeliveriesResponse]:
        """Streams deliveries and their changes, until the command is done or the stream reaches its maximum age.

        An INDETERMINATE delivery counts as done, although a late result can still replace it.
        """
        replica, command_id = self._replica, parse_resource_id(request.name, "commands")
        is_visible = replica.authorizer.build_visibility_predicate(caller)
        has_logs = _require_command(self._state, command_id, is_visible=is_visible).action.HasField("collect_logs")
        view = _DeliveryView(replica, caller, command_id)
        watch = Watch(replica, view, request)
        # A client that resumes already has the deliveries that are not sent again.
        known_nodes = view.items() if request.resume_token else ()
        finished_nodes = {node for node in known_nodes if view.get_state(node) in FINISHED}
        has_sent_initial = False
        async with aclosing(watch.events(request.resume_token)) as events:
            async for event in events:
                view.check_permissions()
                reply = to_watch_response(event, command_pb2.WatchDeliveriesResponse)
                if has_logs:
                    await self._audit_log_reads(caller, request, [reply.changed])
                if event.resource is not None and event.resource.state in FINISHED:
                    finished_nodes.add(event.resource.node)
                if event.item:
                    reply.behind_air_gap = is_behind_air_gap(self._state, view.get_domain(event.item))
                has_sent_initial = has_sent_initial or not event.item
                reply.done = has_sent_initial and view.is_done(len(finished_nodes))
                yield reply
                if reply.done:
                    return

    async def _audit_log_reads(
        self, caller: Caller, request: Message, deliveries: Iterable[command_pb2.Delivery]
    ) -> None:
        """Records an audit entry for deliveries that expose collected node logs to the caller.

        Raises `JournalClosed` on a standby.
        """
        commands_with_output = {
            (domain, get_command_subject(delivery.command_id))
            for delivery in deliveries
            if delivery.HasField("output")
            for domain in self._state.domains_of_subject.get(f"nodes/{delivery.node}", ())
        }
        for domain, subject in sorted(commands_with_output):
            command = COMMAND.read(self._state, domain, subject)
            if command is not None and command.action.HasField("collect_logs"):
                await self._read_audit.record(caller, request, "read-logs", domain, subject)

    def _get_if_matching(
        self,
        request: command_pb2.ListCommandsRequest,
        caller: Caller,
        command_id: str,
        in_scope: Callable[[str], bool],
        is_visible: DomainVisibility,
    ) -> command_pb2.Command | None:
        """Returns the command if it matches the list's filters, otherwise None."""
        writes = [write for _, write in iter_command_records(self._state, command_id)]
        if request.job and not any(write.body().job == request.job for write in writes):
            return None
        if request.principal and not any(write.principal == request.principal for write in writes):
            return None
        targets = list_targets(self._state, command_id) if request.node else []
        node_target = next(
            (
                target
                for target in targets
                if target.node == request.node and in_scope(target.domain) and is_visible(target.domain)
            ),
            None,
        )
        if request.node and node_target is None:
            return None
        command = _require_command(self._state, command_id, is_visible=is_visible)
        if node_target is not None:
            command.delivery.CopyFrom(read_delivery(self._replica, caller, node_target))
        # The field number of each count equals the enum value of its delivery state.
        states = {field.number for field, _ in command.deliveries.ListFields()}
        return command if not request.states or states.intersection(request.states) else None

    def _find_cancellable_domains(self, context: WriteContext, command_id: str, node: str) -> list[str]:
        """Returns the domains in this controller's subtree that have unfinished deliveries, to `node` if it is set.

        Raises `NotFound`, `WrongState` or `DomainOutOfScope` if there are none.
        """
        table = self._state.authority
        state_view = context.proposal
        subject = get_command_subject(command_id)
        targets = [target for target in list_targets(state_view, command_id) if node in ("", target.node)]
        if not targets:
            raise NotFound(f"node {node[:80]!r} is not a target of {subject}", subject=subject)
        unfinished_targets = [
            target for target in targets if get_delivery_state(state_view, get_delivery_key(target)) not in FINISHED
        ]
        if not unfinished_targets:
            place = node or "every node that this controller knows"
            raise WrongState(f"cannot cancel {subject}: it has already finished on {place}", subject=subject)
        domains = list(dict.fromkeys(target.domain for target in unfinished_targets))
        subtree_domains = [domain for domain in domains if table.is_within(domain, self._own_domain)]
        if not subtree_domains:
            raise DomainOutOfScope(
                f"cannot cancel commands/{command_id}: its unfinished deliveries are in "
                f"{', '.join(domains)}, outside the subtree of {self._own_domain}; cancel it at an "
                "upstream controller",
                domain=domains[0],
            )
        return subtree_domains


class _DeliveryView:
    """The watch view of a command's deliveries that the caller may read. Items are identified by node ID."""

    def __init__(self, replica: Replica, caller: Caller, command_id: str) -> None:
        self._replica = replica
        self._caller = caller
        self._state = replica.state
        self._command_id = command_id
        self._subject = get_command_subject(command_id)
        self._targets: dict[str, DeliveryTarget] = {}
        self._can_read = replica.authorizer.build_visibility_predicate(caller)
        self._permissions_version = replica.authorizer.version
        # Decided once per domain, so that no item disappears during the watch.
        self._visibility: dict[str, bool] = {}
        #: The result of `count_awaited_targets`, as of the last call to `items`.
        self._awaited_count: int | None = None

    def items(self) -> Iterable[str]:
        """Returns the IDs of the target nodes that this controller knows and the caller may read."""
        writes = dict(iter_command_records(self._state, self._command_id))
        records = {domain: write.body() for domain, write in writes.items()}
        self._visibility |= {domain: self._can_read(domain) for domain in records.keys() - self._visibility.keys()}
        self._targets = {
            node: DeliveryTarget(domain, self._command_id, node)
            for domain, record in records.items()
            if self._visibility[domain]
            for node in record.nodes
        }
        self._awaited_count = count_awaited_targets(self._state, writes)
        return sorted(self._targets)

    def is_done(self, finished_count: int) -> bool:
        """Returns whether that many results are known to cover all targets that are not hidden."""
        return self._awaited_count == 0 and finished_count >= len(self._targets)

    def check_permissions(self) -> None:
        """Raises the `ServiceError` that restarts the watch, if the caller has gained or lost access to a target."""
        if self._permissions_version == self._replica.authorizer.version:
            return
        self._permissions_version = self._replica.authorizer.version
        if any(self._can_read(domain) != was_visible for domain, was_visible in self._visibility.items()):
            raise build_token_expired_error("your roles in the command's domains have changed")

    def touched(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the nodes whose deliveries changed, and new nodes when the command arrives for another domain."""
        for key in applied.keys:
            if key.subject == self._subject:
                previous_nodes = set(self._targets)
                yield from (node for node in self.items() if node not in previous_nodes)
            elif key.subject.startswith(f"{self._subject}/") and self._visibility.get(key.domain):
                yield key.subject.rpartition("/")[2]

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        """Returns whether the command or a node's delivery record changed."""
        target = self._targets[item]
        command_key = Key(target.domain, self._subject, COMMAND)
        return missed.includes(command_key) or missed.includes(get_delivery_key(target))

    def show(self, item: str) -> command_pb2.Delivery:
        """Returns a node's delivery."""
        return read_delivery(self._replica, self._caller, self._targets[item])

    def get_state(self, item: str) -> command_pb2.DeliveryState:
        """Returns the state of a node's delivery, without the cost of reading its result."""
        return get_delivery_state(self._state, get_delivery_key(self._targets[item]))

    def get_domain(self, item: str) -> str:
        """Returns the domain in which the command targets a node."""
        return self._targets[item].domain


def _require_command(
    state_view: StateView,
    command_id: str,
    extra_domains: Iterable[str] = (),
    is_visible: DomainVisibility = is_always_visible,
) -> command_pb2.Command:
    command = build_command_view(state_view, command_id, extra_domains, is_visible)
    if command is None:
        raise _not_found_error(command_id)
    return command


def _set_connected_expire_time(
    command: command_pb2.Command, state_view: StateView, is_visible: DomainVisibility, extra_domains: Iterable[str] = ()
) -> None:
    expire_times_ms = [
        command_write.body().expire_time.ToMilliseconds()
        for domain, command_write in iter_command_records(state_view, command.id, extra_domains)
        if is_visible(domain) and not is_behind_air_gap(state_view, domain)
    ]
    if expire_times_ms:
        command.connected_expire_time.FromMilliseconds(max(expire_times_ms))


def _not_found_error(command_id: str) -> NotFound:
    return NotFound(
        f"commands/{command_id} not found; if it was issued at another controller, it may not have been synced yet",
        subject=get_command_subject(command_id),
    )
