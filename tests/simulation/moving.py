"""An operator moves a site to another parent, during partitions and while all controllers on its path write to it.

Invariant I23: a move loses no data. It either completes or is cancelled, in which case the source resumes writing. The
coordinator has all writes of the source's controller. Every value in the source is copied to the successor, even if it
arrives late. The successor does not write until it has the copies, and becomes the nodes' home. Each former parent
confirms the end of the move, and its later writes are not copied.

After a restore or revocation, I16 accounts for the lost writes, and a value may be copied twice. If the move is
cancelled or all its records are lost, the source regains its nodes and a controller.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

from controller.features.moves.blockers import find_move_blockers
from controller.fleet.assignment.membership import get_assignment_after_reparenting
from controller.fleet.state_view import find_node_placement
from federation.errors import WrongState
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, EXISTENCE, PLACEMENT, POLICY
from federation.events.causality import covers
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, StreamId, get_controller_id_for_domain
from federation.state.moves import find_due_switch, get_known_moves, is_before_cutoff, pause_reason, read_reply
from federation.state.recovery import Action, RecoveryStatus
from federation.state.state import FederationState
from federation.writes import moves
from federation.writes.move_copies import find_incomplete_nodes, find_nodes_to_move, move_nodes
from federation.writes.moves import MovePhase, MoveTrigger
from federation.writes.placement import copy_late_writes, find_late_writes
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, ParentOffer
from souverix.v1 import node_pb2, policy_pb2
from tests.simulation.observed_state import has_joined
from tests.simulation.world import InvariantViolated, count_examination

if TYPE_CHECKING:
    from tests.simulation.fleet import Controller, Fleet
    from tests.simulation.replica import Replica

PRINCIPAL = "user:mover"
POLICIES = ("policies/moved-0", "policies/moved-1")

#: Share of the moves that an operator tries to cancel.
CANCELLED = 0.15

#: The fault kinds that can stall a move, so that an attention item asks for its cancellation.
DISRUPTIVE = {"retirement", "collision", "restore", "rollback", "revocation", "void-since"}


def choices(fleet: Fleet) -> list[tuple[Controller, Controller]]:
    """Returns the controllers that could move, each with a new parent."""
    return [
        (source, parent)
        for source in fleet.controllers[1:]
        for parent in fleet.controllers
        if source.number not in fleet.parents
        and source.courier is None
        and parent.number not in (source.number, source.parent)
    ]


class SiteMove:
    """A site move, and the controllers' steps that carry it out."""

    def __init__(self, fleet: Fleet, source: Controller, parent: Controller) -> None:
        self._fleet = fleet
        self._world = world = fleet.world
        self._source, self._parent = source, parent
        above_both = [c for c in self._path(self._source)[1:] if c in self._path(self._parent)]
        self._coordinator = above_both[0] if world.happens(0.8) else above_both[-1]
        self._domain = f"d{len(fleet.controllers)}"
        self._is_ordered = False
        self._successor: Controller | None = None
        self._left_with: dict[StreamId, int] = {}
        self._phases: set[int] = set()
        self._is_cancelled_by_user = False
        self._nodes: list[str] = []
        self._acknowledged: list[tuple[Key, Write]] = []
        self._intrusions: list[tuple[Key, Write]] = []
        fleet.contested += [controller for controller in (self._source, self._parent) if controller.number]

    def plan(self, duration_ms: int) -> None:
        """Schedules the move request, and writes before, during and after the move."""
        world = self._world
        ordered_ms = world.between(50, duration_ms // 2)
        world.after(ordered_ms, self._request_move)
        if world.happens(CANCELLED):
            world.after(ordered_ms + world.between(10, 400), self._cancel)
        for _ in range(world.between(5, 15)):
            world.after(world.between(0, duration_ms - 50), self._write)

    # Operators and nodes.

    def _request_move(self) -> None:
        def draft(proposal: Proposal) -> None:
            if not get_known_moves(proposal.state):
                source, parent = self._source.domain, self._parent.domain
                state = proposal.state
                if not all(has_joined(state, domain) for domain in (source, parent)) or self._is_blocked(proposal):
                    raise WrongState("the move is blocked")
                move = DomainMove(source=source, parent=parent, successor=self._domain, principal=PRINCIPAL)
                moves.start_move(proposal, move)
                self._world.trace(f"{self._coordinator.name} orders the move of {source} below {parent}")

        def answer(value: None, error: Exception | None) -> None:
            self._is_ordered = error is None
            if error is not None:
                self._world.after(100, self._request_move)

        if self._fleet.healed:
            return
        if self._coordinator.leader is None:
            self._world.after(100, self._request_move)
        else:
            self._coordinator.leader.submit(draft, answer)

    def _is_blocked(self, proposal: Proposal) -> bool:
        source, ancestor = self._source.domain, self._coordinator.domain
        return any(find_move_blockers(proposal.state, source, ancestor, ancestor, proposal.wall_ms))

    def _cancel(self) -> None:
        self._is_cancelled_by_user = True

        def draft(proposal: Proposal) -> None:
            for move in moves.coordinated_moves(proposal.state):
                moves.advance(proposal, move, MoveTrigger.CANCEL)

        if self._coordinator.leader is not None:
            self._coordinator.leader.submit(draft, _ignore)

    def _write(self) -> None:
        rng = self._world.rng
        writers = [self._source, *self._path(self._source)]
        writer = rng.choice([*writers, self._successor] if self._successor else writers)
        if writer.leader is not None and not writer.has_left:
            writer.leader.submit(partial(self._draft, writer), self._record_acknowledged)

    def _draft(self, writer: Controller, proposal: Proposal) -> list[tuple[Key, Write]]:
        """Drafts a client's write or a report, like a controller that considers the domain active."""
        domain = self._domain if writer is self._successor else self._source.domain
        is_alive = domain in proposal.state.authority.records
        return self._draft_in(domain, writer, proposal) if is_alive else []

    def intrude(self) -> None:
        """Makes compromised former parents write to the source after the move is closed."""

        def note(written: list[tuple[Key, Write]] | None, error: Exception | None) -> None:
            self._intrusions += written or ()

        for writer in self._path(self._source)[1:] if self._successor else ():
            if writer not in self._path(self._parent) and writer.leader is not None:
                for _ in range(self._world.between(1, 5)):
                    writer.leader.submit(partial(self._draft_in, self._source.domain, writer), note)

    def _draft_in(self, domain: str, writer: Controller, proposal: Proposal) -> list[tuple[Key, Write]]:
        world, table = self._world, proposal.state.authority
        version = str(world.events)
        here = [
            n
            for n in self._nodes
            if (p := PLACEMENT.read(proposal, domain, n)) and (p.domain == domain or domain in table.retired)
        ]
        records: dict[Any, Any]
        if world.happens(0.4):
            subject, is_deleted = world.rng.choice(POLICIES), world.happens(0.2)
            records = {} if is_deleted else {POLICY: policy_pb2.PolicySpec(version=version)}
            records[EXISTENCE] = records_pb2.Existence(exists=not is_deleted)
        elif here and world.happens(0.7):
            subject = world.rng.choice(here)
            records = {DESIRED_STATE: node_pb2.DesiredState(target_version=version)}
            if writer.domain == domain and world.happens(0.5):
                records = {ACTUAL_STATE: node_pb2.ActualState(reported_version=version)}
        else:
            self._nodes.append(subject := f"nodes/moved-{len(self._nodes)}")
            records = {
                EXISTENCE: records_pb2.Existence(exists=True),
                PLACEMENT: records_pb2.Placement(domain=domain, epoch=1),
                DESIRED_STATE: node_pb2.DesiredState(target_version=version),
            }
        unconfirmed = not table.is_master_of_record(writer.name, domain)
        write = partial(proposal.write, principal=PRINCIPAL, unconfirmed=unconfirmed)
        return [(Key(domain, subject, a), write(domain, subject, a, body)) for a, body in records.items()]

    def _record_acknowledged(self, written: list[tuple[Key, Write]] | None, error: Exception | None) -> None:
        self._acknowledged += written or ()

    # Controllers, as in `controller.features.moves`.

    def perform(self, replica: Replica) -> None:
        """Runs the move's pending steps after a commit or an election."""
        state, me = replica.state, replica.controller
        for move in get_known_moves(state):
            if me is self._coordinator and not RecoveryStatus(state, replica.identity).is_recovery_mode:
                self._lead(replica, move)
            if moves.must_report_cutoff(state, move, me.domain):
                replica.submit(partial(moves.report_cutoff, move=move), _ignore)
            asked = {MovePhase.ORDERED: move.parent, MovePhase.OFFERED: move.source, MovePhase.COPIED: move.successor}
            is_asked = asked.get(MovePhase(move.phase)) == me.domain
            if is_asked and not read_reply(state, move, me.domain).order_id and not pause_reason(state, me.domain):
                replica.submit(partial(self._reply, me, move), _ignore)
        if self._successor is None and find_due_switch(state, me.domain):
            self._left_with = {stream: stream_state.applied for stream, stream_state in state.own_streams().items()}
            self._successor = self._fleet.switch(me, state, get_controller_id_for_domain(self._domain), self._parent)
            self._world.trace(f"{me.name} becomes {self._successor.name}")

    def _lead(self, replica: Replica, move: DomainMove) -> None:
        state, world = replica.state, self._world
        if move.phase not in self._phases:
            # Writes race with every step, even if the move outlasts the faults.
            self._phases.add(move.phase)
            for _ in range(world.between(1, 5)):
                world.after(world.between(0, 150), self._write)
        subjects = list(state.iter_subjects(move.source, "nodes"))
        if moves.is_moving_nodes(state, move) and (left := find_nodes_to_move(state, state, move, subjects)):
            # One commit per node, so that crashes can occur between nodes.
            replica.submit(
                lambda proposal: move_nodes(
                    proposal, moves.reload_move(proposal.state, move), left[:1], get_assignment_after_reparenting
                ),
                _ignore,
            )
        elif moves.has_pending_work(state, move) and not (
            moves.is_copying(state, move) and find_incomplete_nodes(state, subjects)
        ):
            replica.submit(partial(_lead_in_phase, move), _ignore)
        for subject in subjects:
            if find_late_writes(state, state.controller, subject):
                replica.submit(partial(_carry, subject), _ignore)

    def _reply(self, me: Controller, move: DomainMove, proposal: Proposal) -> None:
        state = proposal.state
        if read_reply(state, move, me.domain).order_id or moves.reload_move(state, move) != move:
            return
        if MovePhase(move.phase) == MovePhase.ORDERED:
            proposal.recovery.require(Action.ADMIT_CONTROLLER)
            moves.write_reply(proposal, move, MoveReply(offer=ParentOffer(controller=me.name)))
        elif MovePhase(move.phase) == MovePhase.OFFERED:
            if self._is_blocked(proposal):
                return
            moves.close_source(proposal, move, me.signer_for(state).public_key)
        else:
            moves.write_reply(proposal, move, MoveReply(serves={}))
            for key, write in self._acknowledged if not self._has_lost_records() else ():
                if write.origin.controller == self._source.name and not state.siblings(self._new(key)):
                    _fail(f"{me.name} serves without {key}")

    # The check.

    def _has_lost_records(self) -> bool:
        """Returns whether the source or its old ancestors, which include the coordinator, may have lost events."""
        return any(controller.name in self._fleet.history.forgetful for controller in self._path(self._source))

    def _check_source_resumes(self, state: FederationState) -> None:
        source = self._source.domain
        if self._domain in state.authority.records:
            _fail(f"the move has failed, and {self._domain} remains")
        if self._fleet.is_retired(source):
            return
        if self._source.has_left or pause_reason(_state(self._source), source):
            _fail(f"the move has failed, and {self._source.name} does not write again")
        for node in self._nodes:
            if PLACEMENT.read(state, source, node):
                home = find_node_placement(state, node)
                if home is None or home.domain != source:
                    _fail(f"the move has failed, and {node} lives in {home}")

    def _is_cut_off(self, write: Write) -> bool:
        """Returns whether a former parent made a write, and was retired, perhaps before it could send the write."""
        writer = self._fleet.by_name[write.origin.controller]
        return writer is not self._source and self._fleet.is_retired(writer.domain)

    def check(self) -> bool:
        """Returns whether the site has moved. Raises `InvariantViolated`."""
        state, history = _state(self._coordinator), self._fleet.history
        if self._fleet.is_retired(self._coordinator.domain):
            return False
        known = get_known_moves(state)
        if self._is_ordered and not known and not self._has_lost_records():
            _fail(f"{self._coordinator.name} has forgotten the move")
        remaining = [move for move in known if MovePhase(move.phase) != MovePhase.CANCELLED]
        if not remaining:
            has_children = bool(state.authority.list_children(self._source.domain))
            if known and not (self._is_cancelled_by_user or has_children or history.faults & DISRUPTIVE):
                _fail("the move has stalled without a cause")
            self._check_source_resumes(state)
            return False
        [move] = remaining
        if MovePhase(move.phase) == MovePhase.DONE and self._fleet.is_retired(self._domain):
            return False
        if MovePhase(move.phase) != MovePhase.DONE or self._successor is None:
            raise InvariantViolated("I23", f"the move stays {MovePhase(move.phase).name}")
        self._fleet.history.figures.moves += 1
        count_examination("I23")
        if move.source in state.authority.records:
            _fail(f"{move.source} is not retired")
        if move.open_writers:
            _fail(f"{', '.join(move.open_writers)} can still write for the successor")
        above = {controller.name for controller in self._path(self._source)[1:]}
        for stream, sequence in self._left_with.items() if above.isdisjoint(history.forgetful) else ():
            is_optional = self._has_lost_records() and (stream.lane is Lane.AUDIT or state.limit(stream))
            if state.received(stream) < sequence and not is_optional:
                _fail(f"{self._coordinator.name} lacks the end of {stream}")
        there = _state(self._successor)
        for key, write in self._acknowledged:
            if history.forgetful and (self._has_lost_records() or key.domain == self._domain):
                continue
            if not (_has(state, key, write) or self._is_cut_off(write)):
                _fail(f"{self._coordinator.name} lacks {key} of {write.dot}")
        for key in (key for key, _ in self._acknowledged if state.siblings(key)):
            if key.domain == move.source and self._is_too_late(move, state, key):
                continue
            if (
                key.subject in self._nodes
                and self._has_lost_records()
                and not PLACEMENT.read(state, key.domain, key.subject)
            ):
                continue  # The node's creation is lost or void.
            if key.aspect == PLACEMENT:
                home = find_node_placement(there, key.subject)
                if home is None or home.domain != self._domain:
                    _fail(f"{key.subject} lives in {home}")
            elif key.domain == move.source:
                self._check_copies(key, state, there)
        return True

    def _is_too_late(self, move: DomainMove, state: FederationState, key: Key) -> bool:
        """Returns whether a writer that had forgotten the move wrote after its cutoff (`writes-not-moved`)."""
        placements = state.siblings(Key(key.domain, key.subject, PLACEMENT))
        return self._has_lost_records() and not all(
            is_before_cutoff(state, move, write) for write in (*state.siblings(key), *placements)
        )

    def check_intrusions(self) -> None:
        """Raises `InvariantViolated`."""
        for key, write in self._intrusions:
            if not (_has(_state(self._coordinator), key, write) or self._is_cut_off(write)):
                _fail(f"{self._coordinator.name} lacks {key} of {write.dot}")
            if self._copies(key, write):
                _fail(f"{key} of {write.dot} was copied after its writer's end")

    def _copies(self, key: Key, value: Write) -> list[Write]:
        return [
            other_write
            for other_write in self._fleet.history.by_key.get(self._new(key), ())
            if (origin := other_write.event().moved_from).domain
            and (origin.dot.controller, origin.dot.incarnation, origin.dot.sequence) == (*value.origin, value.sequence)
            and other_write.body() == value.body()
        ]

    def _check_copies(self, key: Key, coordinator: FederationState, successor: FederationState) -> None:
        new_key = self._new(key)
        for value in coordinator.siblings(key):
            copies = self._copies(key, value)
            if self._has_lost_records():
                if any(
                    covers(later.context, value.dot) and self._copies(key, later)
                    for later in self._fleet.history.by_key[key]
                ):
                    continue  # The write that replaced it was copied, and then lost or voided in the source.
                if not any(
                    not sibling.event().HasField("moved_from") or sibling.body() == value.body()
                    for sibling in successor.siblings(new_key)
                ) and not any(_has(successor, new_key, copy) for copy in copies):
                    _fail(f"the successor lacks {key} of {value.dot}")
            elif len(copies) != 1 or not _has(successor, new_key, copies[0]):
                _fail(f"{key} of {value.dot} has {len(copies)} copies, or the successor lacks it")

    def _new(self, key: Key) -> Key:
        return key._replace(domain=self._domain)

    def _path(self, controller: Controller) -> list[Controller]:
        """Returns a controller and its ancestors, nearest first."""
        above = self._fleet.controllers[controller.parent] if controller.parent is not None else None
        return [controller, *(self._path(above) if above else ())]


def _lead_in_phase(move: DomainMove, proposal: Proposal) -> None:
    if moves.reload_move(proposal.state, move).phase == move.phase:
        moves.coordinate(proposal, move)


def _carry(subject: str, proposal: Proposal) -> None:
    """Uses a separate commit per node, because this queue, unlike the controller's, does not deduplicate nodes."""
    if copy_late_writes(proposal, subject):
        proposal.close()


def _has(state: FederationState, key: Key, write: Write) -> bool:
    """Returns whether a write, or a write that supersedes it, is a current value of its key."""
    return any(s.dot == write.dot or covers(s.context, write.dot) for s in state.siblings(key))


def _state(controller: Controller) -> FederationState:
    assert controller.leader is not None
    return controller.leader.state


def _ignore(value: Any, error: Exception | None) -> None:
    """Ignores the outcome, because failed work is retried after the next change."""


def _fail(message: str) -> None:
    raise InvariantViolated("I23", message)
