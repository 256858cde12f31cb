"""Answers a move as its new parent, its source, its successor or a former parent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from controller.features.moves.blockers import arrivals, blockers, left_behind, unable_to_follow
from controller.features.moves.certificates import (
    certify_successor,
    controller_chain,
    successor_authority,
)
from controller.features.moves.progress import MAX_TEXT_CHARACTERS
from controller.features.moves.slices import over_nodes
from controller.fleet import recovery
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.replica.children import successor_id_conflict_reason
from controller.replica.directory import ReplicaDirectory
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.sync.dialer import CHANNEL_OPTIONS
from federation.errors import WrongState
from federation.events.aspects import COMMAND, DOMAIN_MOVE, JOB, NODE_ASSIGNMENT, RETIREMENT
from federation.events.identifiers import controller_id_for_domain
from federation.state.applied import AppliedCommit
from federation.state.moves import known_moves, read_reply
from federation.writes import moves
from federation.writes.moves import PROPOSAL_START, MovePhase
from federation.writes.proposal import Proposal
from souverix.dial.dialer import Dialer, Unreachable
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, ParentOffer
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.identity import dns_name_of
from souverix.trust.keys import new_tls_key

#: Seconds between two tries of a step that has a problem.
RETRY_S = 2.0

#: The aspects that begin work which a move would lose.
_WORK = (COMMAND, JOB, NODE_ASSIGNMENT)

#: Drafts an answer.
Answer = Callable[[Proposal], None]


class MoveReplies(Reconciler[tuple[str, int]]):
    """Each key is the coordinator and the `order_id` of a move."""

    needs_recovery = True

    def __init__(self, replica: Replica, issuer: Issuer | None) -> None:
        super().__init__(replica)
        self._issuer = issuer
        self._domain = replica.config.controller.domain
        #: By phase: the field of the move that names the domain whose controller is asked, and its step.
        self._steps: dict[int, tuple[str, Callable[[DomainMove], Awaitable[Answer]]]] = {
            MovePhase.ORDERED: ("parent", self._offer),
            MovePhase.OFFERED: ("source", self._close),
            MovePhase.COPIED: ("successor", self._serve),
        }

    def begin(self) -> None:
        """Adds all moves."""
        self.queue.add_all((move.coordinator, move.order_id) for move in known_moves(self.state))

    def note(self, applied: AppliedCommit) -> None:
        """Adds all moves if one has changed."""
        if applied.of(DOMAIN_MOVE, RETIREMENT):
            self.begin()

    async def reconcile(self, key: tuple[str, int]) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        move = next(
            (m for m in known_moves(self.state) if (m.coordinator, m.order_id) == key), None
        )
        if move is not None and moves.must_report_cutoff(self.state, move, self._domain):
            return partial(moves.report_cutoff, move=move)
        if move is None or move.phase not in self._steps:
            return None
        asked, step = self._steps[move.phase]
        given = read_reply(self.state, move, self._domain)
        is_answered = given.WhichOneof("answer") not in (None, "problem")
        if getattr(move, asked) != self._domain or is_answered:
            return None
        try:
            return await step(move)
        except (WrongState, CaUnavailable, TrustError) as error:
            problem = str(error)[:MAX_TEXT_CHARACTERS]
            # What follows the colon may change with each try.
            if problem.partition(":")[0] == given.problem.partition(":")[0]:
                return RETRY_S
            return partial(moves.write_reply, move=move, answer=MoveReply(problem=problem))

    async def _offer(self, move: DomainMove) -> Answer:
        """Raises `WrongState`, `CaUnavailable`, `TrustError`."""
        recovery.require_not_recovering(self.state, self.replica.identity, "admit controllers")
        if taken := successor_id_conflict_reason(self.state, move):
            raise WrongState(f"{taken}: cancel the move, and choose another id")
        addresses = (await ReplicaDirectory(self.replica).addresses()).controllers
        if not addresses:
            raise WrongState("it does not know by which address others reach it: set listen.host")
        offer = ParentOffer(controller=self.me, addresses=addresses)
        if self.replica.credentials is not None:
            issuer = self._required_issuer()
            offer.certificates.extend(
                await issuer.sign(certify_successor, issuer.authority(), move, issuer.now())
            )
        return partial(moves.write_reply, move=move, answer=MoveReply(offer=offer))

    async def _close(self, move: DomainMove) -> Answer:
        """Tries everything that the successor will need, because there is no way back later.

        Raises `WrongState`, `CaUnavailable`, `TrustError`.
        """
        for blocker in self._blockers(move, self.replica.steady_clock.now_ms()):
            raise WrongState(blocker)
        credentials = self.replica.credentials
        tls = await self._tls_of_successor(move, credentials.current) if credentials else None
        try:
            async with Dialer(CHANNEL_OPTIONS) as dialer:
                await (await dialer.open(move.offer.addresses, tls)).close()
        except Unreachable as error:
            raise WrongState(f"it cannot reach {move.offer.controller}: {error}") from error

        def close(proposal: Proposal) -> None:
            # The state does not show what earlier requests of this commit have begun.
            drafted = {write.aspect for _, write in proposal.drafts_since(PROPOSAL_START)}
            is_clear = drafted.isdisjoint(_WORK) and not self._blockers(move, proposal.wall_ms)
            if (
                is_clear
                and MovePhase(moves.reload_move(self.state, move).phase) == MovePhase.OFFERED
            ):
                moves.close_source(proposal, move, self.replica.signer.public_key)

        return close

    async def _tls_of_successor(self, move: DomainMove, own: Credentials) -> ClientTls:
        """Returns how the successor's controller would dial the new parent. Raises like `_close`."""
        issuer = self._required_issuer()
        if not self.replica.config.listen.enrollment_address:
            raise WrongState("its nodes need an enrollment listener: set listen.enrollment_address")
        unable = await over_nodes(
            self.state, move.source, lambda scan, some: unable_to_follow(scan, move.source, some)
        )
        if unable:
            raise WrongState(left_behind(unable))
        key, now = new_tls_key(), issuer.now()
        authority = successor_authority(issuer.authority(), own, move, now)
        chain = await issuer.sign(
            controller_chain, authority, own, key, controller_id_for_domain(move.successor), now
        )
        name = dns_name_of(authority.path[:-1], own.identity.trust_domain)
        return ClientTls.of(Credentials(key, chain, own.roots), name)

    async def _serve(self, move: DomainMove) -> Answer:
        """A successor writes nothing until it has all copies (`federation.state.moves.pause_reason`)."""
        return partial(moves.write_reply, move=move, answer=MoveReply(serves={}))

    def _blockers(self, move: DomainMove, now_ms: int) -> list[str]:
        reader = self.state.authority.domain_served_by(move.coordinator) or move.ancestor
        found = blockers(self.state, move.source, move.ancestor, reader, now_ms)
        return [*found, *arrivals(self.state, move.source)]

    def _required_issuer(self) -> Issuer:
        """Raises `WrongState` if this controller holds no authority."""
        if self._issuer is None:
            raise WrongState(f"it holds no certificate authority of {self._domain}: add [ca]")
        return self._issuer
