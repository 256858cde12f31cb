"""MoveService: starts, inspects, cancels and closes domain moves."""

from collections.abc import Callable, Iterator
from typing import Any

from controller.auth.caller import Caller
from controller.auth.client_identity import published_cas
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.features.moves.blockers import (
    MAX_LISTED_IDS,
    find_move_blockers,
    find_rotation_blockers,
    find_stranded_nodes,
    format_stranded_nodes,
    is_placed_in,
)
from controller.features.moves.effects import NodeChange, NodeChangePreview, describe_effects
from controller.features.moves.node_scan import scan_nodes
from controller.features.moves.progress import build_move_message, find_unmigrated_nodes
from controller.features.moves.skew import check_move_skew, find_transfers
from controller.fleet.domain_rules import find_approval_domain
from controller.fleet.state_view import StateView
from controller.fleet.twin.domain import is_known_domain
from controller.replica.children import successor_id_conflict_reason
from controller.replica.lost_domains import lost_id_conflict_reason
from controller.replica.node_rules import NEW_ID_HINT, get_current_freshness
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import write, write_as_parent
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import AlreadyExists, InvalidField, NotFound, WrongState
from federation.events.identifiers import get_controller_id_for_domain
from federation.limits.values import check_id, check_text
from federation.state.moves import get_known_moves, is_trusted_move
from federation.writes import moves
from federation.writes.moves import OPEN_PHASES, MovePhase, MoveTrigger
from federation.writes.placement import common_ancestor
from federation.writes.proposal import Proposal
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.trust.certificates import to_der
from souverix.v1 import authority_pb2, move_pb2

#: Sync modes in which a controller would receive the next phase of a move late or not at all.
_INTERMITTENT_SYNC_MODES = (authority_pb2.SYNC_MODE_PERIODIC, authority_pb2.SYNC_MODE_MANUAL)


class MoveService(ServicePart):
    """Implements the MoveService RPCs."""

    async def start_move(self, request: move_pb2.StartMoveRequest, caller: Caller) -> move_pb2.StartMoveResponse:
        """Starts a move, or returns it if it was already started. Raises `WrongState`, listing all blockers."""
        move = DomainMove(
            source=check_id(request.domain, "domain"),
            parent=check_id(request.parent, "parent"),
            successor=check_id(request.successor, "successor"),
            principal=caller.principal,
            reason=request.reason,
            coordinator=self._state.controller,
        )
        check_id(get_controller_id_for_domain(move.successor), "successor")
        check_text(request.reason, "reason")
        previous_move = self._find_latest_move(move.source, caller)
        is_retry = previous_move and (previous_move.parent, previous_move.successor) == (move.parent, move.successor)
        if previous_move and is_retry and self._has_effect(previous_move):
            self._require_admin(request, caller, previous_move.ancestor)
            return move_pb2.StartMoveResponse(move=build_move_message(self._state, previous_move))
        move.ancestor = self._find_common_ancestor(move, caller)
        self._require_admin(request, caller, move.ancestor)
        self._check_ids(move)
        state, source = self._state, move.source
        nodes = await scan_nodes(
            state,
            source,
            lambda scan, subjects: [subject for subject in subjects if is_placed_in(scan, source, subject)],
        )
        changes = await scan_nodes(state, source, NodeChangePreview(state, move).find_changes)
        stranded_nodes: list[str] = []
        if self._replica.credentials is not None:
            stranded_nodes = await scan_nodes(
                state, source, lambda scan, subjects: find_stranded_nodes(scan, source, subjects)
            )
        transfers = await find_transfers(state, move)

        def decide(context: WriteContext) -> None:
            self._check_ids(move)
            if problems := list(self._find_blockers(move, changes, stranded_nodes, context.proposal.wall_ms)):
                raise WrongState(f"cannot move {source}: {'; '.join(problems)}", domain=source)
            context.add_audit_details(check_move_skew(state, move, transfers, has_override=caller.allows_version_skew))
            if self._replica.credentials is not None:
                move.authority = to_der(published_cas(state, source)[0])
            moves.start_move(context.proposal, move)

        def fill_reply(state_view: StateView, reply: Any) -> None:
            reply.move.CopyFrom(build_move_message(state, move))
            reply.effects.extend(describe_effects(state, move, changes, wall_clock_ms()))
            reply.node_count = len(nodes)

        reply: move_pb2.StartMoveResponse = await write_as_parent(
            self._replica, request, caller, move.ancestor, f"domains/{source}", decide, fill_reply
        )
        return reply

    async def get_move(self, request: move_pb2.GetMoveRequest, caller: Caller) -> move_pb2.GetMoveResponse:
        """Returns a domain's most recent move. Raises `NotFound` if there is none."""
        move = self._require_move(request.domain, caller)
        message = build_move_message(self._state, move)
        if MovePhase(move.phase) == MovePhase.DONE:
            unmigrated_ids = await scan_nodes(
                self._state, move.successor, lambda scan, subjects: find_unmigrated_nodes(scan, move, subjects)
            )
            message.absent_node_count = len(unmigrated_ids)
            message.absent_nodes.extend(sorted(unmigrated_ids)[:MAX_LISTED_IDS])
        return move_pb2.GetMoveResponse(move=message)

    async def cancel_move(self, request: move_pb2.CancelMoveRequest, caller: Caller) -> move_pb2.CancelMoveResponse:
        """Cancels a domain move.

        Raises `WrongState` if the successor domain already exists, or if another controller is the coordinator.
        """

        def cancel(proposal: Proposal, move: DomainMove) -> None:
            if MovePhase(move.phase) != MovePhase.CANCELLED:
                moves.advance(proposal, move, MoveTrigger.CANCEL)

        reply: move_pb2.CancelMoveResponse = await self._update_move(request, caller, cancel)
        return reply

    async def close_move(self, request: move_pb2.CloseMoveRequest, caller: Caller) -> move_pb2.CloseMoveResponse:
        """Stops copying late writes from the moved domain's former upstream controllers.

        Raises `WrongState` if the move is not DONE, or if another controller is the coordinator.
        """

        def close(proposal: Proposal, move: DomainMove) -> None:
            if MovePhase(move.phase) != MovePhase.DONE:
                raise WrongState(
                    f"cannot close the move of {move.source}: it is in phase "
                    f"{MovePhase(move.phase).name} and must be DONE",
                    domain=move.source,
                )
            if move.open_writers:
                moves.close_writers(proposal, move, list(move.open_writers))

        reply: move_pb2.CloseMoveResponse = await self._update_move(request, caller, close)
        return reply

    async def _update_move(self, request: Any, caller: Caller, change: Callable[[Proposal, DomainMove], None]) -> Any:
        """Applies `change` to a move that this controller coordinates. Raises `NotFound` or `WrongState`."""
        move = self._require_move(request.domain, caller)

        def decide(context: WriteContext) -> None:
            if move.coordinator != self._state.controller:
                raise WrongState(
                    f"this move is coordinated by {move.coordinator}; send the request to that controller",
                    domain=move.source,
                )
            move.CopyFrom(moves.reload_move(self._state, move))
            change(context.proposal, move)

        def fill_reply(state_view: StateView, reply: Any) -> None:
            reply.move.CopyFrom(build_move_message(self._state, move))

        resource = f"domains/{move.source}"
        return await write(
            self._replica, request, caller, move.ancestor, resource, decide, fill_reply, needs_authority=False
        )

    def _has_effect(self, move: DomainMove) -> bool:
        """Returns whether a move is verified and not cancelled. A downstream controller's claim alone is unverified."""
        is_verified = is_trusted_move(self._state, move) or self._state.authority.get_path(move.successor)
        return bool(is_verified) and MovePhase(move.phase) != MovePhase.CANCELLED

    def _require_admin(self, request: Any, caller: Caller, ancestor: str) -> None:
        """Raises `AccessDenied` unless the caller administers the common ancestor of the old and new parents."""
        self._replica.authorizer.require(Role.DOMAIN_ADMIN, method_for_request(request), caller, ancestor)

    def _find_latest_move(self, domain: str, caller: Caller) -> DomainMove | None:
        """Returns the most recent move from or to a domain that is visible to the caller, or None.

        A binding move out of the domain ranks highest, so that a downstream coordinator cannot hide it. After that,
        moves in progress rank above finished moves.
        """
        is_visible = self._replica.authorizer.build_visibility_predicate(caller)
        candidates = [
            move
            for move in get_known_moves(self._state)
            # Skip the copy of the record in the new parent, whose phase is not kept up to date.
            if domain in (move.source, move.successor)
            and move.domain != move.parent
            and (is_visible(move.domain) or is_visible(move.ancestor))
        ]

        def rank(move: DomainMove) -> tuple[bool, bool]:
            is_authoritative = is_trusted_move(self._state, move) and MovePhase(move.phase) != MovePhase.CANCELLED
            return is_authoritative and move.source == domain, MovePhase(move.phase) in OPEN_PHASES

        return max(reversed(candidates), key=rank, default=None)

    def _require_move(self, domain: str, caller: Caller) -> DomainMove:
        """Returns a domain's most recent move. Raises `NotFound` if there is none."""
        move = self._find_latest_move(check_id(domain, "domain"), caller)
        if move is None:
            raise NotFound(f"no move found for domain {domain} on this controller", domain=domain)
        return move

    def _find_common_ancestor(self, move: DomainMove, caller: Caller) -> str:
        """Validates a move, and returns the lowest common ancestor of the old and new parents.

        Raises `NotFound` or `InvalidField` if the move is invalid.
        """
        table, is_visible = self._state.authority, self._replica.authorizer.build_visibility_predicate(caller)
        for domain in (move.source, move.parent):
            if not (is_known_domain(self._state, domain) and is_visible(domain)):
                raise NotFound(
                    f"domain {domain} not found, or you do not have permission to read it; a move "
                    "must be started at a controller upstream of both parents, and requires the "
                    "domain-admin role on that controller",
                    domain=domain,
                )
        source, parent = table.records[move.source], table.records[move.parent]
        if not source.parent or not source.controller:
            problem = "must be a non-root domain with its own controller; to move individual nodes, set their placement"
            raise InvalidField("domain", problem)
        if not parent.controller or table.is_within(move.parent, move.source):
            raise InvalidField("parent", "must have its own controller and be outside the domain being moved")
        if source.parent == move.parent:
            raise InvalidField("parent", f"must differ from the current parent of {move.source}")
        return common_ancestor(table, source.parent, move.parent)

    def _check_ids(self, move: DomainMove) -> None:
        """Raises `AlreadyExists` if the successor's IDs are in use, and `WrongState` if another move conflicts.

        Moves with a downstream coordinator are ignored because they could be fabricated. If such a move is genuine, the
        source and the new parent still take part in only one of the two moves.
        """
        for other_move in get_known_moves(self._state):
            shared_domains = {move.source, move.parent, move.successor} & {other_move.source, other_move.successor}
            is_in_progress = MovePhase(other_move.phase) in OPEN_PHASES and other_move.domain != other_move.parent
            is_conflicting = is_in_progress and (shared_domains or other_move.parent == move.source)
            if is_conflicting and is_trusted_move(self._state, other_move):
                raise WrongState(
                    f"{other_move.source} is already being moved under {other_move.parent} as "
                    f"{other_move.successor}; wait for that move to finish, or cancel it",
                    domain=other_move.source,
                )
        lost_reason = lost_id_conflict_reason(self._replica, move.successor)
        if reason := successor_id_conflict_reason(self._state, move) or lost_reason:
            raise AlreadyExists(reason, domain=move.successor, next_step=NEW_ID_HINT)

    def _find_blockers(
        self, move: DomainMove, changes: list[NodeChange], stranded_nodes: list[str], now_ms: int
    ) -> Iterator[str]:
        """Yields the reasons why a domain move cannot start."""
        state, freshness = self._state, get_current_freshness(self._replica)
        for domain in (move.source, move.parent):
            if freshness.is_reachable(domain) is False:
                yield (f"the controller of {domain} is not in sync with {move.coordinator} (wait for it to reconnect)")
        if state.authority.records[move.source].sync.mode in _INTERMITTENT_SYNC_MODES:
            yield f"{move.source} does not sync continuously (set its sync mode to continuous during the move)"
        source_blockers = list(find_move_blockers(state, move.source, move.ancestor, self._own_domain, now_ms))
        yield from source_blockers
        if stranded_nodes:
            yield format_stranded_nodes(stranded_nodes)
        approval_domain = find_approval_domain(state, move.source) or find_approval_domain(state, move.parent)
        if approval_domain and any(change.field.endswith(("target_version", "updater")) for change in changes):
            yield (
                f"node versions would change, and {approval_domain} requires approval for version "
                "changes (first declare the versions in the domain being moved)"
            )
        if self._replica.credentials is not None and not published_cas(state, move.source):
            yield (
                f"{move.source} has no registered CA (add it with `souverixctl federation register-child --ca-cert`)"
            )
        yield from (blocker for blocker in find_rotation_blockers(state, move.parent) if blocker not in source_blockers)
