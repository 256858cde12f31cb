"""MoveService: orders, shows, cancels and closes moves."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from controller.auth.caller import Caller
from controller.auth.client_identity import published_cas
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.features.moves.blockers import (
    MAX_NAMED,
    blockers,
    left_behind,
    lives_in,
    rotations,
    unable_to_follow,
)
from controller.features.moves.effects import NodeChange, NodeChanges, effects, released_policies
from controller.features.moves.progress import absent_nodes, move_message
from controller.features.moves.slices import over_nodes
from controller.fleet.domain_rules import find_approval_domain
from controller.fleet.facts import Facts
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.fields import check_id, check_text
from controller.replica.children import successor_id_conflict_reason
from controller.replica.node_rules import NEW_ID_HINT, current_freshness
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import write, write_as_parent
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import AlreadyExists, InvalidField, NotFound, WrongState
from federation.events.identifiers import controller_id_for_domain
from federation.state.moves import is_binding, known_moves
from federation.writes import moves
from federation.writes.moves import OPEN_PHASES, MovePhase, MoveTrigger
from federation.writes.placement import common_ancestor
from federation.writes.proposal import Proposal
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.trust.certificates import to_der
from souverix.v1 import authority_pb2, move_pb2

#: The modes in which a controller would not fetch the next step by itself, or only much later.
_VISITING = (authority_pb2.SYNC_MODE_PERIODIC, authority_pb2.SYNC_MODE_MANUAL)


class MoveMethods(ServicePart):
    """The methods of one replica."""

    async def start_move(
        self, request: move_pb2.StartMoveRequest, caller: Caller
    ) -> move_pb2.StartMoveResponse:
        """Orders a move, unless it was ordered before. Raises `WrongState` with all that stands in its way."""
        move = DomainMove(
            source=check_id(request.domain, "domain"),
            parent=check_id(request.parent, "parent"),
            successor=check_id(request.successor, "successor"),
            principal=caller.principal,
            reason=request.reason,
            coordinator=self._state.controller,
        )
        check_id(controller_id_for_domain(move.successor), "successor")
        check_text(request.reason, "reason")
        earlier = self._last_move(move.source, caller)
        is_repeat = earlier and (earlier.parent, earlier.successor) == (move.parent, move.successor)
        if earlier and is_repeat and self._has_effect(earlier):
            self._require_admin(request, caller, earlier.ancestor)
            return move_pb2.StartMoveResponse(move=move_message(self._state, earlier))
        move.ancestor = self._ancestor_of(move, caller)
        self._require_admin(request, caller, move.ancestor)
        self._check_ids(move)
        state, source = self._state, move.source
        nodes = await over_nodes(
            state, source, lambda scan, some: [s for s in some if lives_in(scan, source, s)]
        )
        changes = await over_nodes(state, source, NodeChanges(state, move).of)
        unable: list[str] = []
        if self._replica.credentials is not None:
            unable = await over_nodes(
                state, source, lambda scan, some: unable_to_follow(scan, source, some)
            )

        def decide(context: WriteContext) -> None:
            self._check_ids(move)
            if found := list(self._blockers(move, changes, unable, context.proposal.wall_ms)):
                raise WrongState(f"{source} cannot move now: {'; '.join(found)}", domain=source)
            if self._replica.credentials is not None:
                move.authority = to_der(published_cas(state, source)[0])
            moves.start_move(context.proposal, move)

        def show(facts: Facts, reply: Any) -> None:
            reply.move.CopyFrom(move_message(state, move))
            reply.effects.extend(effects(state, move, changes, wall_clock_ms()))
            reply.node_count = len(nodes)

        reply: move_pb2.StartMoveResponse = await write_as_parent(
            self._replica, request, caller, move.ancestor, f"domains/{source}", decide, show
        )
        return reply

    async def get_move(
        self, request: move_pb2.GetMoveRequest, caller: Caller
    ) -> move_pb2.GetMoveResponse:
        """Returns the last move of a domain. Raises `NotFound`."""
        move = self._required_move(request.domain, caller)
        message = move_message(self._state, move)
        if MovePhase(move.phase) == MovePhase.DONE:
            absent = await over_nodes(
                self._state, move.successor, lambda scan, some: absent_nodes(scan, move, some)
            )
            message.absent_node_count = len(absent)
            message.absent_nodes.extend(sorted(absent)[:MAX_NAMED])
        return move_pb2.GetMoveResponse(move=message)

    async def cancel_move(
        self, request: move_pb2.CancelMoveRequest, caller: Caller
    ) -> move_pb2.CancelMoveResponse:
        """Gives a move up. Raises `WrongState` if it is too late, or if another controller coordinates it."""

        def cancel(proposal: Proposal, move: DomainMove) -> None:
            if MovePhase(move.phase) != MovePhase.CANCELLED:
                moves.advance(proposal, move, MoveTrigger.CANCEL)

        reply: move_pb2.CancelMoveResponse = await self._change(request, caller, cancel)
        return reply

    async def close_move(
        self, request: move_pb2.CloseMoveRequest, caller: Caller
    ) -> move_pb2.CloseMoveResponse:
        """Ends all open writers. Raises `WrongState` if it is too early, or if the move has another coordinator."""

        def close(proposal: Proposal, move: DomainMove) -> None:
            if MovePhase(move.phase) != MovePhase.DONE:
                raise WrongState(
                    f"the move of {move.source} is {MovePhase(move.phase).name}; it can be closed only when it is DONE",
                    domain=move.source,
                )
            if move.open_writers:
                moves.close_writers(proposal, move, list(move.open_writers))

        reply: move_pb2.CloseMoveResponse = await self._change(request, caller, close)
        return reply

    async def _change(
        self, request: Any, caller: Caller, change: Callable[[Proposal, DomainMove], None]
    ) -> Any:
        """Changes a move that this controller coordinates. Raises `NotFound`, `WrongState`."""
        move = self._required_move(request.domain, caller)

        def decide(context: WriteContext) -> None:
            if move.coordinator != self._state.controller:
                raise WrongState(
                    f"{move.coordinator} coordinates this move; ask it", domain=move.source
                )
            move.CopyFrom(moves.reload_move(self._state, move))
            change(context.proposal, move)

        def show(facts: Facts, reply: Any) -> None:
            reply.move.CopyFrom(move_message(self._state, move))

        resource = f"domains/{move.source}"
        return await write(
            self._replica,
            request,
            caller,
            move.ancestor,
            resource,
            decide,
            show,
            needs_authority=False,
        )

    def _has_effect(self, move: DomainMove) -> bool:
        """Tells whether a move is not cancelled, and is not only the word of a controller below."""
        is_real = is_binding(self._state, move) or self._state.authority.path_of(move.successor)
        return bool(is_real) and MovePhase(move.phase) != MovePhase.CANCELLED

    def _require_admin(self, request: Any, caller: Caller, ancestor: str) -> None:
        """Raises `AccessDenied`. Rights in one region are not enough: a move changes both."""
        self._replica.authorizer.require(
            Role.DOMAIN_ADMIN, method_for_request(request), caller, ancestor
        )

    def _last_move(self, domain: str, caller: Caller) -> DomainMove | None:
        """Returns the last move from or to a domain that the caller may see.

        One that has not ended comes first. One that is coordinated below never hides one that binds, away from the
        domain.
        """
        sees = self._replica.authorizer.sees(caller)
        found = [
            move
            for move in known_moves(self._state)
            # What stands in the new parent does not follow the phases.
            if domain in (move.source, move.successor)
            and move.domain != move.parent
            and (sees(move.domain) or sees(move.ancestor))
        ]

        def rank(move: DomainMove) -> tuple[bool, bool]:
            binds = is_binding(self._state, move) and MovePhase(move.phase) != MovePhase.CANCELLED
            return binds and move.source == domain, MovePhase(move.phase) in OPEN_PHASES

        return max(reversed(found), key=rank, default=None)

    def _required_move(self, domain: str, caller: Caller) -> DomainMove:
        """Raises `NotFound`."""
        move = self._last_move(check_id(domain, "domain"), caller)
        if move is None:
            raise NotFound(f"no move of domain {domain} is known here", domain=domain)
        return move

    def _ancestor_of(self, move: DomainMove, caller: Caller) -> str:
        """Returns the nearest domain that contains both parents. Raises `NotFound` and `InvalidField`."""
        table, sees = self._state.authority, self._replica.authorizer.sees(caller)
        for domain in (move.source, move.parent):
            if not (is_known_domain(self._state, domain) and sees(domain)):
                raise NotFound(
                    f"domain {domain} is not known here, or you may not read it; a move needs a controller above both "
                    "parents, and the role domain-admin there",
                    domain=domain,
                )
        source, parent = table.records[move.source], table.records[move.parent]
        if not source.parent or not source.controller:
            problem = "must be below the root, and have a controller of its own; to move nodes, set their placement"
            raise InvalidField("domain", problem)
        if not parent.controller or table.is_within(move.parent, move.source):
            raise InvalidField(
                "parent", "must have a controller of its own, and be outside the domain"
            )
        if source.parent == move.parent:
            raise InvalidField("parent", f"is the parent of {move.source} already")
        return common_ancestor(table, source.parent, move.parent)

    def _check_ids(self, move: DomainMove) -> None:
        """Raises `AlreadyExists` if the successor's ids are taken, and `WrongState` if another move is in the way.

        A move that is coordinated below is not: if it is real, the source and the new parent take part in only one of
        the two.
        """
        for other in known_moves(self._state):
            touches = {move.source, move.parent, move.successor} & {other.source, other.successor}
            is_open = MovePhase(other.phase) in OPEN_PHASES and other.domain != other.parent
            is_in_way = is_open and (touches or other.parent == move.source)
            if is_in_way and is_binding(self._state, other):
                raise WrongState(
                    f"{other.source} is moving below {other.parent} as {other.successor}; wait for that, or cancel it",
                    domain=other.source,
                )
        if taken := successor_id_conflict_reason(self._state, move):
            raise AlreadyExists(taken, domain=move.successor, next_step=NEW_ID_HINT)

    def _blockers(
        self, move: DomainMove, changes: list[NodeChange], unable: list[str], now_ms: int
    ) -> Iterator[str]:
        state, freshness = self._state, current_freshness(self._replica)
        for domain in (move.source, move.parent):
            if freshness.reachable(domain) is False:
                yield f"the controller of {domain} is not in sync with {move.coordinator}: wait for its link"
        if state.authority.records[move.source].sync.mode in _VISITING:
            yield f"{move.source} has no lasting link: set its sync to continuous for the move"
        found = list(blockers(state, move.source, move.ancestor, self._own_domain, now_ms))
        yield from found
        if unable:
            yield left_behind(unable)
        demanding = find_approval_domain(state, move.source) or find_approval_domain(
            state, move.parent
        )
        if demanding and any(
            each.field.endswith(("target_version", "updater")) for each in changes
        ):
            yield (
                f"versions of nodes would change, for which {demanding} requires approval: give the nodes "
                "versions that do not depend on the parent first"
            )
        if released := released_policies(state, move):
            yield (
                f"{move.source} would leave an approval requirement, which would release the unapproved changes of "
                f"{', '.join(released)}: approve them, or undo them and approve that"
            )
        if self._replica.credentials is not None and not published_cas(state, move.source):
            yield f"{move.source} has no registered CA: add it with `souverixctl federation register-child --ca-cert`"
        yield from (each for each in rotations(state, move.parent) if each not in found)
