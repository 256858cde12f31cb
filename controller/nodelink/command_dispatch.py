"""Delivers commands to nodes while this replica is the leader. Each delivery is recorded before the command is sent.

This module performs the I/O. The decisions are made by `Deliverer` in `controller/fleet/dispatch/deliverer.py`.

The dispatcher works in rounds: it passes inputs to the deliverer, commits the resulting records, and then sends frames.
A round normally starts after the commit that brings a command. An idle dispatcher instead runs the round on the drafted
commit, and adds its records to it, which saves a commit. It does so only if that commit contains nothing but new
commands. The rules of delivery read the committed state, and would miss a freeze or a revocation in the same commit.
"""

import asyncio
import contextlib
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from controller.errors.exceptions import JournalError
from controller.eventlog.errors import LogError
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.backlog_holds import lift_backlog_holds
from controller.fleet.assignment.restore_review import lift_hold
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.delivery import OUTCOMES, Delivery, DeliveryTarget, Semantics
from controller.fleet.commands.messages import (
    CommandForNodes,
    answer_from_result,
    command_from_record,
    delivery_from_message,
    delivery_to_message,
    get_command_subject,
    get_delivery_key,
    get_delivery_record,
)
from controller.fleet.commands.rejections import Rejections
from controller.fleet.commands.targets import delivered_domains
from controller.fleet.commands.window import CommandKey
from controller.fleet.dispatch.deliverer import (
    AcknowledgeAnswer,
    Answered,
    CancelSeen,
    ChangeAllowed,
    CommandSeen,
    Deliverer,
    DelivererInput,
    Effect,
    Interrupted,
    LinkClosed,
    LinkOpened,
    NodeMessage,
    OutcomeRecovered,
    RecordDelivery,
    RecordedDelivery,
    RequestPermit,
    ScriptStarted,
    SendCancel,
    SendCommand,
)
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.dispatch.permits import PermitDrafter, awaits_permit
from controller.fleet.gate.case import Wait
from controller.fleet.gate.changes import Stage, describe_command
from controller.fleet.gate.rules import Gate
from controller.fleet.lifecycle.transitions import accepts_command
from controller.fleet.state_view import StateView, set_time
from controller.nodelink.command_results import prepare_result
from controller.nodelink.incidents import is_isolated
from controller.nodelink.link import MAX_ID_LENGTH, Link
from controller.nodelink.links import Links
from controller.nodelink.permits import PERMITS_PER_COMMIT, find_running_changes
from controller.nodelink.session_states import SessionState
from controller.replica.journal import Journal
from controller.replica.recovery import POLL_INTERVAL_S
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit, split_submissions
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.telemetry.commands import CommandTraces
from federation.events.aspects import AUDIT, BACKLOG_LIFT, COMMAND, COMMAND_CANCEL, DELIVERY, LIFECYCLE
from federation.events.clock import MAX_AHEAD_MS
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.recovery import Action, RecoveryStatus
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.command_reasons import INTERRUPTED, NOT_STARTED, RESULT_REASONS, RUNNING
from souverix.v1 import command_pb2, drift_pb2

_log = logging.getLogger(__name__)

#: Inputs handled in one round. Their records share a few commits, and other tasks can run between rounds.
MAX_INPUTS_PER_ROUND = 256

#: Maximum number of queued inputs. On overflow, the dispatcher rebuilds its state from the replicated records. Nodes
#: repeat dropped answers when the command is resent or when they reconnect.
MAX_INBOX = 50_000

#: Number of command and delivery records to read before yielding to other tasks.
RECORDS_PER_SLICE = 500

#: Maximum number of targets for which a round runs on the drafted commit, and thereby delays it. With more targets, the
#: cost of another commit is negligible.
MAX_DRAFTED_TARGETS = 64


@dataclass(slots=True)
class _Round:
    """The deliverer's decisions that have yet to take effect."""

    effects: list[Effect] = field(default_factory=list)
    #: The journal requests that write the records among `effects`, in order, unless they have been drafted already.
    submissions: list[Callable[[Proposal], None]] = field(default_factory=list)
    #: The deliveries that wait only for their node's redundancy group.
    permit_requests: list[DeliveryTarget] = field(default_factory=list)
    #: The timestamps of the round's commands that were not committed yet when it started.
    drafted_hlcs: dict[Key, int] = field(default_factory=dict)


class Dispatcher:
    """Delivers commands while this replica is leader."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica = replica
        self._links = links
        self._traces = CommandTraces(replica.telemetry, replica.state, replica.config.controller.id)
        self._clock = replica.steady_clock
        self._inbox: deque[DelivererInput] = deque()
        self._changed_commands: deque[tuple[str, str]] = deque()
        self._wake_event = asyncio.Event()
        self._needs_rebuild = False
        self._has_dropped_inputs = False
        self._has_recovered = True
        self._is_restored = False
        self._domains: frozenset[str] = frozenset()
        #: None while the deliverer is being rebuilt.
        self._deliverer: Deliverer | None = None
        self._round = _Round()
        #: For each node with commands that an incomplete backlog holds, one of these deliveries.
        self._held_targets: dict[str, DeliveryTarget] = {}
        #: Recreated in every round, because they cache replicated state.
        self._desired_states = DesiredStates(replica.state)
        self._rejections = Rejections(replica.state)
        self._gate = Gate(replica.state, replica.nodes.groups.find_known_nodes, 0)

    # Link callbacks.

    def link_opened(self, link: Link) -> None:
        """Marks a node as reachable, unless the node cannot accept commands yet (for example, during a backlog
        replay).
        """
        if self._can_send_commands(link):
            self._enqueue(_build_link_opened(link))

    def link_closed(self, link: Link) -> None:
        """Marks a node as unreachable."""
        self._enqueue(LinkClosed(link.node))

    def on_result(self, link: Link, result: nodelink_pb2.CommandResult) -> None:
        """Queues a node's command result, or its notice about a command, for processing."""
        target = DeliveryTarget(link.domain, result.command_id, link.node)
        if link.running_changes and result.reason != RUNNING:
            link.running_changes -= {result.command_id}
        if result.state == command_pb2.DELIVERY_STATE_DISPATCHED:
            self._on_notice(link, target, result)
            return
        prepare_result(self._replica, link.domain, result)
        answer = answer_from_result(result)
        if answer is not None:
            self._traces.record_result(target, result)
            self._enqueue(Answered(target, answer, None, result.reason if result.reason in RESULT_REASONS else ""))

    def _on_notice(self, link: Link, target: DeliveryTarget, notice: nodelink_pb2.CommandResult) -> None:
        if notice.reason == RUNNING:
            if self._replica.state.winner(Key(link.domain, get_command_subject(target.command_id), COMMAND)):
                # After an inbox overflow, the delivery no longer shows that the script runs and needs its permit.
                link.running_changes |= {target.command_id}
            self._enqueue(ScriptStarted(target, notice.timeout.seconds * 1000 + notice.timeout.nanos // 1_000_000))
        elif notice.reason in (INTERRUPTED, NOT_STARTED) and len(target.command_id) <= MAX_ID_LENGTH:
            link.held_commands -= {target.command_id}
            self._enqueue(Interrupted(target))

    def has_pending_work(self, link: Link) -> bool:
        """Returns whether a command or cancellation may be about to be sent over the link."""
        if not self._can_send_commands(link):
            return False
        if self._deliverer is None or self._changed_commands:
            return True
        if any(target.node == link.node for target in self._round.permit_requests):
            return True
        return not self._deliverer.has_served(link.node, link.session.token, self._clock.now_ms()) or any(
            isinstance(effect, SendCommand | SendCancel) and effect.target.node == link.node
            for effect in self._round.effects
        )

    # Main loop.

    async def run(self, journal: Journal) -> None:
        """Delivers commands until cancelled."""
        with contextlib.ExitStack() as listeners:
            listeners.enter_context(self._replica.changes.listen(self._on_commit))
            if self._replica.telemetry.is_on:
                listeners.enter_context(self._replica.changes.listen(self._traces.on_commit))
            deliverer = await self._new_deliverer(journal, {})
            while True:
                if self._needs_rebuild or self._has_recovered != self._may_reconcile():
                    link_ids = {} if self._has_dropped_inputs else deliverer.link_ids()
                    deliverer = await self._new_deliverer(journal, link_ids)
                self._start_round(deliverer, self._next_inputs(journal, deliverer))
                await self._finish_round(journal, deliverer)
                while await self._wait_for_work(journal, deliverer):
                    await self._finish_round(journal, deliverer)

    def _start_round(self, deliverer: Deliverer, inputs: Iterable[DelivererInput]) -> None:
        self._desired_states = DesiredStates(self._replica.state)
        self._rejections = Rejections(self._replica.state)
        now_ms = self._clock.now_ms()
        # With one time for the whole round, a window that opens during it cannot let a later command go first.
        self._gate = self._create_gate(now_ms)
        effects = [effect for item in inputs for effect in deliverer.step(item, now_ms)]
        self._deliverer, self._round = deliverer, _plan_round(effects + deliverer.tick(now_ms))

    def _create_gate(self, now_ms: int) -> Gate:
        return Gate(self._replica.state, self._replica.nodes.groups.find_known_nodes, now_ms, has_links=True)

    async def _finish_round(self, journal: Journal, deliverer: Deliverer) -> None:
        """Performs the round's effects. Delivery records are committed before any frame is sent."""
        for submission in self._round.submissions:
            await commit(journal, submission)
        desired_states, gate = DesiredStates(self._replica.state), self._create_gate(self._clock.now_ms())
        for effect in self._round.effects:
            if isinstance(effect, SendCommand) and _must_wait(effect, desired_states, gate):
                self._enqueue(Interrupted(effect.target))
            elif not isinstance(effect, RecordDelivery | RequestPermit):
                self._send(effect, desired_states)
        self._round.effects = []
        deliverer.mark_committed()
        if self._round.permit_requests:
            await self._request_permits(journal, deliverer)
        self._round = _Round()

    async def _wait_for_work(self, journal: Journal, deliverer: Deliverer) -> bool:
        """Waits until a round is due. Returns True if one has started on a drafted commit, which has since ended."""
        if self._inbox or self._changed_commands or self._needs_rebuild:
            await asyncio.sleep(0)
            return False
        self._wake_event.clear()
        with journal.amending(partial(self._start_round_on_draft, journal, deliverer)) as outcome:
            await self._wait_until(deliverer.next_due_ms())
            if not self._round.drafted_hlcs:
                return False
            try:
                await outcome
            except JournalError, LogError:
                # If the outcome is unknown, the term ends, and the next leader goes by the log.
                commands = set(map(_get_command_key, self._round.drafted_hlcs))
                self._round = _plan_round(deliverer.retract(commands, self._round.effects))
        return True

    def _start_round_on_draft(self, journal: Journal, deliverer: Deliverer, proposal: Proposal) -> bool:
        """Runs a round for a proposal's commands, and adds its first records. Returns False if the commands must wait.

        They wait for any input that has arrived before them, such as an older command or a closed link, and while a
        restored log may still recover lost events.
        """
        hlcs = _find_lone_commands(proposal, self._domains)
        if not hlcs or self._wake_event.is_set() or not (self._has_recovered and self._may_reconcile()):
            return False
        commands = (self._load_command(proposal, *_get_command_key(key), journal, {}) for key in hlcs)
        self._start_round(deliverer, filter(None, commands))
        self._round.drafted_hlcs = hlcs
        if self._round.submissions:
            self._round.submissions.pop(0)(proposal)
        self._wake_event.set()
        return True

    def _may_reconcile(self) -> bool:
        return not self._replica.recovery.forbids(Action.RECONCILE)

    async def _new_deliverer(self, journal: Journal, link_ids: Mapping[DeliveryTarget, bytes | None]) -> Deliverer:
        """Builds a deliverer from the replicated state and open links. `link_ids` comes from the previous deliverer."""
        state = self._replica.state
        self._needs_rebuild, self._deliverer = False, None
        self._has_recovered = self._may_reconcile()
        messages = [item for item in self._inbox if isinstance(item, NodeMessage)]
        if len(messages) >= MAX_INBOX // 2:
            messages, link_ids = [], {}
        self._inbox, self._has_dropped_inputs = deque(messages), False
        self._is_restored = self._replica.recovery.forbids(Action.ASSUME_COMPLETE_LOG)
        self._changed_commands.clear()
        self._domains = delivered_domains(state.authority, journal.identity.controller)
        deliverer = Deliverer(
            journal.fencing_token,
            _rollback_cutoff_ms(journal, state),
            random.random,
            self._find_rejection,
            self._is_returning,
            self._find_waits,
            self._awaits_permit,
            has_recovered=self._has_recovered,
        )
        effects: list[Effect] = []
        commands = [
            (write.hlc, domain, subject.partition("/")[2])
            for domain in self._domains
            async for subject in iter_in_slices(state.table.commands.list_unfinished(domain))
            if (write := state.winner(Key(domain, subject, COMMAND))) is not None
        ]
        read_count = 0
        for _, domain, command_id in sorted(commands):
            command_seen = self._load_command(state, domain, command_id, journal, link_ids)
            if command_seen is not None:
                effects += deliverer.step(command_seen, self._clock.now_ms())
                read_count += 1 + len(command_seen.command.nodes)
            if read_count >= RECORDS_PER_SLICE:
                read_count = 0
                await asyncio.sleep(0)
        for link in filter(self._can_send_commands, self._links):
            effects += deliverer.step(_build_link_opened(link), self._clock.now_ms())
        _log.info("command dispatch started", extra={"open": deliverer.open_count()})
        self._round = _plan_round(effects)
        await self._finish_round(journal, deliverer)
        return deliverer

    @listens_to(Topic.AUTHORITY_CHANGES, Topic.HOLD_CHANGES, COMMAND, COMMAND_CANCEL, DELIVERY, BACKLOG_LIFT)
    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        """Queues a commit's commands and cancellations, and requests a rebuild if the served domains have changed."""
        if applied_commit.authority_changed:
            controller = self._replica.config.controller.id
            domains = delivered_domains(self._replica.state.authority, controller)
            if domains != self._domains:
                self._needs_rebuild = True
                self._wake_event.set()
        state = self._replica.state
        keys = [key for key in applied_commit.select_keys(COMMAND, COMMAND_CANCEL) if key.domain in self._domains]
        hlcs = {key: write.hlc if (write := state.winner(key)) else 0 for key in keys}
        # Loading a commit's commands can take several rounds, in which a later command must not come first.
        for key in sorted(hlcs, key=hlcs.__getitem__):
            if hlcs[key] != self._round.drafted_hlcs.get(key):
                self._changed_commands.append(_get_command_key(key))
                self._wake_event.set()
        lifted_nodes = [key.subject.partition("/")[2] for key in applied_commit.select_keys(BACKLOG_LIFT)]
        for node in list(self._held_targets) if applied_commit.holds_changed else lifted_nodes:
            if target := self._held_targets.pop(node, None):
                self._enqueue(ChangeAllowed(target))
        for key in applied_commit.select_keys(DELIVERY) if self._is_restored else ():
            if key.domain in self._domains and len(state.siblings(key)) > 1:
                record = self._load_delivery(DeliveryTarget(key.domain, *key.subject.split("/", 2)[1:]))
                if record is not None and record[0].state in OUTCOMES:
                    self._enqueue(OutcomeRecovered(record[0]))

    def _enqueue(self, item: DelivererInput) -> None:
        if len(self._inbox) >= MAX_INBOX:
            self._needs_rebuild = self._has_dropped_inputs = True
        else:
            self._inbox.append(item)
        self._wake_event.set()

    def _next_inputs(self, journal: Journal, deliverer: Deliverer) -> Iterator[DelivererInput]:
        """Yields the inputs for one round: link events first, then new commands and cancellations."""
        for _ in range(min(len(self._inbox), MAX_INPUTS_PER_ROUND)):
            item = self._inbox.popleft()
            if isinstance(item, Answered) and not deliverer.is_open(item.target):
                record = self._load_delivery(item.target)
                item = replace(item, recorded=record[0] if record else None)
            yield item
        read_count = 0
        while self._changed_commands and read_count < RECORDS_PER_SLICE:
            domain, command_id = self._changed_commands.popleft()
            command_seen = self._load_command(self._replica.state, domain, command_id, journal, {})
            if command_seen is not None:
                read_count += 1 + len(command_seen.command.nodes)
                yield command_seen
                if command_seen.cancel_requested:
                    yield CancelSeen(domain, command_id)
                elif command_seen.cancelled_nodes:
                    yield CancelSeen(domain, command_id, command_seen.cancelled_nodes)

    async def _wait_until(self, due_ms: int | None) -> None:
        timeout_s = None if due_ms is None else max(0.0, (due_ms - self._clock.now_ms()) / 1000)
        if not self._has_recovered:
            timeout_s = POLL_INTERVAL_S
        try:
            async with asyncio.timeout(timeout_s):
                await self._wake_event.wait()
        except TimeoutError:
            return

    # State lookups.

    def _find_rejection(self, command: CommandForNodes, node: str) -> str:
        """Returns the reason code why a command must not be sent to a node, or an empty string."""
        lifecycle = LIFECYCLE.read(self._replica.state, command.domain, f"nodes/{node}")
        return self._rejections.find(command, node) if accepts_command(lifecycle, command.action) else "NODE_ISOLATED"

    def _find_waits(self, command: CommandForNodes, node: str) -> list[Wait]:
        state, domain = self._replica.state, command.domain
        assigned_node = self._desired_states.read_node(domain, node)
        waits = self._gate.find_waits(assigned_node, describe_command(assigned_node, command))
        if any(wait.reason == drift_pb2.WAIT_REASON_BACKLOG_HOLD for wait in waits):
            self._held_targets[node] = DeliveryTarget(domain, command.command_id, node)
        elif self._changed_commands:
            # The commit that has ended a hold can bring a cancellation that the deliverer has not been told about yet.
            cancellations = read_cancellations(state, domain, get_command_subject(command.command_id))
            if cancellations.for_all is not None or node in cancellations.nodes:
                return [Wait(drift_pb2.WAIT_REASON_BACKLOG_HOLD, "the command is being cancelled")]
        return waits

    def _awaits_permit(self, command: CommandForNodes, node: str) -> bool:
        return awaits_permit(self._replica.state, command, node, self._clock.now_ms())

    def _can_send_commands(self, link: Link) -> bool:
        """Returns whether commands may be sent over a link.

        The node's latest report must be known, and its agent must not have been given permission to disconnect.
        """
        if link.disconnect_grant is not None:
            return False
        if link.session.state is SessionState.QUARANTINED:
            return is_isolated(self._replica.state, link.domain, link.node)
        return link.session.is_unlocked and not link.awaits_first_report

    def _is_returning(self, node: str) -> bool:
        """Returns whether a node has reconnected but its latest report has not arrived yet."""
        link = self._links.get(node)
        return link is not None and (link.awaits_first_report or not link.session.is_unlocked)

    def _load_command(
        self,
        state_view: StateView,
        domain: str,
        command_id: str,
        journal: Journal,
        link_ids: Mapping[DeliveryTarget, bytes | None],
    ) -> CommandSeen | None:
        """Loads a command and its recorded deliveries, or returns None if the command is unknown."""
        subject = get_command_subject(command_id)
        write = state_view.winner(Key(domain, subject, COMMAND))
        if write is None:
            return None
        command = command_from_record(domain, write.body(), write.hlc)
        recorded_deliveries: dict[str, RecordedDelivery] = {}
        for node in command.nodes:
            record = self._load_delivery(DeliveryTarget(domain, command_id, node))
            if record is not None:
                delivery, delivery_write = record
                is_current_incarnation = delivery_write.origin == journal.identity.origin
                recorded_deliveries[node] = RecordedDelivery(
                    delivery, is_current_incarnation, link_ids.get(delivery.target)
                )
        cancellations = read_cancellations(state_view, domain, subject)
        return CommandSeen(command, recorded_deliveries, cancellations.for_all is not None, cancellations.nodes)

    def _load_delivery(self, target: DeliveryTarget) -> tuple[Delivery, Write] | None:
        """Returns a target's delivery and the write that recorded it, or None if there is no record."""
        write = get_delivery_record(self._replica.state, get_delivery_key(target))
        delivery = delivery_from_message(target.domain, write.body()) if write else None
        return (delivery, write) if delivery is not None and write is not None else None

    # Effects.

    async def _request_permits(self, journal: Journal, deliverer: Deliverer) -> None:
        """Commits the requested permits that the gate allows. The deliverer repeats the other requests later."""
        groups, requests = self._replica.nodes.groups, self._round.permit_requests

        def draft(proposal: Proposal, targets: list[DeliveryTarget]) -> list[DeliveryTarget]:
            gate = Gate(proposal, groups.find_nodes, self._clock.now_ms(), has_links=True)
            drafter = PermitDrafter(proposal, gate, partial(find_running_changes, self._links))
            desired_states, decided = DesiredStates(proposal), []
            for domain, command_id, node in targets:
                write = proposal.winner(Key(domain, get_command_subject(command_id), COMMAND))
                if write is None:
                    continue
                assigned_node = desired_states.read_node(domain, node)
                change = describe_command(assigned_node, command_from_record(domain, write.body(), write.hlc))
                # The deliverer must also learn that a partner has just taken the last free place.
                if gate.find_waits(assigned_node, change) or drafter.grant(domain, node, command_id=command_id):
                    decided.append(DeliveryTarget(domain, command_id, node))
            return decided

        for start in range(0, len(requests) if groups.is_ready else 0, PERMITS_PER_COMMIT):
            batch = requests[start : start + PERMITS_PER_COMMIT]
            for target in await commit(journal, partial(draft, targets=batch)):
                deliverer.step(ChangeAllowed(target), self._clock.now_ms())

    def _find_effect_link(self, effect: SendCommand | SendCancel | AcknowledgeAnswer) -> Link | None:
        """Returns the link on which to perform an effect, or None if that link has closed in the meantime."""
        link = self._links.get(effect.target.node)
        if link is None or not link.is_open or link.domain != effect.target.domain:
            return None
        is_replaced = not isinstance(effect, AcknowledgeAnswer) and effect.link_id != link.session.token
        return None if is_replaced else link

    def _send(self, effect: SendCommand | SendCancel | AcknowledgeAnswer, desired_states: DesiredStates) -> None:
        link = self._find_effect_link(effect)
        if link is None:
            return
        frame = _build_frame(effect, desired_states)
        if isinstance(effect, SendCommand):
            _add_held_components(frame.command, self._replica.state, effect.target)
            _fill_command_frame(frame.command, effect, self._clock.now_ms())
            if link.supports_start_deadlines and effect.command.action.restart.component:  # Only this has a hook.
                node = desired_states.read_node(link.domain, link.node)
                if deadline_ms := self._gate.find_deadline_ms(node, describe_command(node, effect.command)):
                    set_time(frame.command.start_deadline, deadline_ms)
            frame.command.traceparent = self._traces.record_send(
                effect.target, effect.command.traceparent, effect.attempt
            )
        link.send(frame)


def _must_wait(effect: SendCommand, desired_states: DesiredStates, gate: Gate) -> bool:
    """Returns whether a reason to wait, such as a quarantine, has arisen while a delivery was being recorded."""
    if not effect.command.needs_permission:
        return False
    node = desired_states.read_node(effect.target.domain, effect.target.node)
    return bool(gate.find_waits(node, describe_command(node, effect.command, Stage.RECORDED)))


def _get_command_key(key: Key) -> CommandKey:
    return key.domain, key.subject.partition("/")[2]


def _find_lone_commands(proposal: Proposal, domains: frozenset[str]) -> dict[Key, int]:
    """Returns the timestamps of a proposal's commands in `domains`, oldest first.

    The result is empty unless the proposal contains only new commands with few targets, and audit entries.
    """
    hlcs, target_count = {}, 0
    for key in proposal.list_written_keys():
        if key.aspect == AUDIT:
            continue
        if key.aspect != COMMAND or proposal.state.siblings(key):
            return {}
        if key.domain in domains and (write := proposal.winner(key)):
            hlcs[key] = write.hlc
            target_count += len(write.unchecked_body().nodes)
    return hlcs if proposal.is_local and target_count <= MAX_DRAFTED_TARGETS else {}


def _plan_round(effects: list[Effect]) -> _Round:
    """Returns the round that performs `effects`."""
    records, permit_requests, lifts = [], [], {}
    for effect in effects:
        if isinstance(effect, RecordDelivery):
            records.append((effect.delivery.target, delivery_to_message(effect.delivery)))
        elif isinstance(effect, RequestPermit):
            permit_requests.append(effect.target)
        elif isinstance(effect, SendCommand) and effect.command.action.apply_desired_state.lift_hold:
            lifts[effect.target] = effect.command

    def draft(proposal: Proposal, group: list[tuple[DeliveryTarget, command_pb2.Delivery]]) -> None:
        principal = f"controller:{proposal.identity.controller}"
        for target, message in group:
            proposal.write(*get_delivery_key(target), message, principal=principal)
            if target in lifts and message.state == command_pb2.DELIVERY_STATE_DISPATCHED:
                command, subject = lifts[target], f"nodes/{target.node}"
                lift_hold(proposal, target.domain, subject, command.last_hold_hlc)
                lift_backlog_holds(proposal, target.domain, subject, command.last_backlog_hold_hlcs)

    groups = split_submissions(records, lambda record: record[1].ByteSize())
    return _Round(effects, [partial(draft, group=group) for group in groups], permit_requests)


def _build_frame(
    effect: SendCommand | SendCancel | AcknowledgeAnswer, desired_states: DesiredStates
) -> nodelink_pb2.ConnectResponse:
    """Builds the frame for an effect. For a command, only the action is set; the rest is filled in at send time."""
    frame, target = nodelink_pb2.ConnectResponse(), effect.target
    match effect:
        case SendCommand():
            action = desired_states.action_for(target.domain, target.node, effect.command.action)
            frame.command.action.CopyFrom(action)
        case SendCancel():
            frame.cancel.CopyFrom(
                nodelink_pb2.CancelFrame(
                    command_id=target.command_id,
                    cause=f"CANCEL_CAUSE_{effect.cause.name}",
                    may_have_started=effect.may_have_started,
                )
            )
        case AcknowledgeAnswer():
            frame.result_ack.command_id = target.command_id
    return frame


def _add_held_components(frame: nodelink_pb2.CommandFrame, state: FederationState, target: DeliveryTarget) -> None:
    """Names the held components in a repair that the agent will reject because it has nothing to apply."""
    repair = frame.action.apply_desired_state
    if frame.action.HasField("apply_desired_state") and not (repair.components or repair.is_complete):
        node = Assignments(state, target.domain).read_node(f"nodes/{target.node}")
        if not node.blocker:
            repair.held_components.extend(sorted(node.rendered.held | node.find_backlog_held_components()))


def _build_link_opened(link: Link) -> LinkOpened:
    """Builds the `LinkOpened` input for a link, and clears `link.held_commands`.

    `held_commands` lists the commands that the agent already has. Clearing the list ensures that these commands are
    resent if an inbox overflow drops their results.
    """
    held_commands, link.held_commands = link.held_commands, frozenset()
    return LinkOpened(link.node, link.domain, link.session.token, link.agent_instance_id, held_commands)


def _fill_command_frame(frame: nodelink_pb2.CommandFrame, effect: SendCommand, now_ms: int) -> None:
    command = effect.command
    frame.command_id, frame.attempt = command.command_id, effect.attempt
    frame.semantics = (
        command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE
        if command.semantics is Semantics.AT_MOST_ONCE
        else command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE
    )
    frame.max_result_bytes, frame.may_have_started = command.max_result_bytes, effect.may_have_started
    set_time(frame.expire_time, command.expire_ms)
    set_time(frame.send_time, now_ms)


def _rollback_cutoff_ms(journal: Journal, state: FederationState) -> int | None:
    """Returns the time before which dispatch records may have been lost, or None if the log was never rolled back.

    An event log that was restored from a backup continues under a new incarnation. Any command issued before that
    incarnation's first commit, plus the tolerated clock skew, may already have been sent.
    """
    if not RecoveryStatus(state, journal.identity).forbids(Action.ASSUME_COMPLETE_LOG):
        return None
    start_times_ms = [
        start_ms
        for stream, record in state.streams.items()
        if stream.origin == journal.identity.origin and (start_ms := record.index.commit_time_ms(1)) is not None
    ]
    return min(start_times_ms, default=wall_clock_ms()) + MAX_AHEAD_MS
