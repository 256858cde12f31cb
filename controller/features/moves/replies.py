"""Replies to a move's coordinator when this controller is the new parent, source, successor or a former ancestor."""

from collections.abc import Awaitable, Callable
from functools import partial

from controller.features.moves.blockers import (
    find_incoming_move_blockers,
    find_move_blockers,
    find_stranded_nodes,
    format_stranded_nodes,
)
from controller.features.moves.certificates import certify_successor, issue_controller_chain, open_successor_ca
from controller.features.moves.node_scan import scan_nodes
from controller.features.moves.progress import MAX_TEXT_CHARACTERS
from controller.fleet.enrollment.errors import CaUnavailable
from controller.nodelink.gauges import GaugePublisher
from controller.pki.issuing import Issuer
from controller.replica.children import successor_id_conflict_reason
from controller.replica.directory import ReplicaDirectory
from controller.replica.lost_domains import lost_id_conflict_reason, require_known_domain_ids
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.sync.dialer import CHANNEL_OPTIONS
from federation.errors import WrongState
from federation.events.aspects import COMMAND, DOMAIN_MOVE, JOB, NODE_ASSIGNMENT, RETIREMENT
from federation.events.identifiers import get_controller_id_for_domain
from federation.state.applied import AppliedCommit, listens_to
from federation.state.moves import get_known_moves, read_reply
from federation.state.recovery import Action
from federation.writes import moves
from federation.writes.moves import PROPOSAL_START, MovePhase
from federation.writes.proposal import Proposal
from souverix.dial.dialer import Dialer, Unreachable
from souverix.internal.v1.moves_pb2 import DomainMove, MoveReply, ParentOffer
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.identity import get_domain_dns_name
from souverix.trust.keys import new_tls_key

#: Seconds between retries of a blocked step.
RETRY_S = 2.0

#: Aspects whose writes start work that a move would lose.
_WORK_ASPECTS = (COMMAND, JOB, NODE_ASSIGNMENT)

#: A callback that adds a reply to a proposal.
ReplyWriter = Callable[[Proposal], None]


class MoveResponder(Reconciler[tuple[str, int]]):
    """Performs this controller's steps in each move. Queue keys are (coordinator, `order_id`) pairs."""

    needs_recovery = True

    def __init__(self, replica: Replica, issuer: Issuer | None, gauges: GaugePublisher) -> None:
        super().__init__(replica)
        self._gauges = gauges
        self._issuer = issuer
        self._domain = replica.config.controller.domain
        #: For each phase, the move field that identifies the domain that must reply, and the handler that prepares the
        #: reply.
        self._steps: dict[int, tuple[str, Callable[[DomainMove], Awaitable[ReplyWriter]]]] = {
            MovePhase.ORDERED: ("parent", self._offer),
            MovePhase.OFFERED: ("source", self._close_source),
            MovePhase.COPIED: ("successor", self._report_serving),
        }

    def enqueue_initial(self) -> None:
        """Queues all moves."""
        self.queue.add_all((move.coordinator, move.order_id) for move in get_known_moves(self.state))

    @listens_to(DOMAIN_MOVE, RETIREMENT)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all moves if a move or retirement record changed."""
        self.enqueue_initial()

    async def reconcile(self, key: tuple[str, int]) -> ReconcileResult:
        """Performs this controller's step in a move's current phase, and replies to the coordinator."""
        move = next(
            (
                candidate
                for candidate in get_known_moves(self.state)
                if (candidate.coordinator, candidate.order_id) == key
            ),
            None,
        )
        if move is not None and moves.must_report_cutoff(self.state, move, self._domain):
            return partial(moves.report_cutoff, move=move)
        if move is None or move.phase not in self._steps:
            return None
        role_field, handler = self._steps[move.phase]
        existing_reply = read_reply(self.state, move, self._domain)
        is_answered = existing_reply.WhichOneof("answer") not in (None, "problem")
        if getattr(move, role_field) != self._domain or is_answered:
            return None
        try:
            return await handler(move)
        except (WrongState, CaUnavailable, TrustError) as error:
            problem = str(error)[:MAX_TEXT_CHARACTERS]
            # Ignore the details after the colon, which may differ on every attempt.
            if problem.partition(":")[0] == existing_reply.problem.partition(":")[0]:
                return RETRY_S
            return partial(moves.write_reply, move=move, answer=MoveReply(problem=problem))

    async def _offer(self, move: DomainMove) -> ReplyWriter:
        """As the new parent, accepts the successor and offers it addresses and a CA certificate.

        Raises `WrongState`, `CaUnavailable` or `TrustError`.
        """
        self.replica.recovery.require(Action.ADMIT_CONTROLLER)
        require_known_domain_ids(self.replica)
        reason = successor_id_conflict_reason(self.state, move) or lost_id_conflict_reason(self.replica, move.successor)
        if reason:
            raise WrongState(f"{reason}; cancel the move and choose another ID")
        addresses = (await ReplicaDirectory(self.replica).addresses()).controllers
        if not addresses:
            raise WrongState("the controller has no address to advertise to other controllers (set listen.host)")
        offer = ParentOffer(controller=self.controller_id, addresses=addresses)
        if self.replica.credentials is not None:
            issuer = self._require_issuer()
            offer.certificates.extend(await issuer.sign(certify_successor, issuer.current_ca(), move, issuer.now()))
        return partial(moves.write_reply, move=move, answer=MoveReply(offer=offer))

    async def _close_source(self, move: DomainMove) -> ReplyWriter:
        """As the source, verifies that the successor will be able to run, and then closes the domain to writes.

        The checks come first because the following phases cannot be rolled back. Raises `WrongState`, `CaUnavailable`
        or `TrustError`.
        """
        for blocker in self._find_blockers(move, self.replica.steady_clock.now_ms()):
            raise WrongState(blocker)
        credentials = self.replica.credentials
        tls = await self._build_successor_tls(move, credentials.current) if credentials else None
        try:
            async with Dialer(CHANNEL_OPTIONS) as dialer:
                await (await dialer.open(move.offer.addresses, tls)).close()
        except Unreachable as error:
            raise WrongState(f"it cannot reach {move.offer.controller}: {error}") from error
        # The successor gets only replicated events.
        await self._gauges.flush(self.replica.journal())

        def close(proposal: Proposal) -> None:
            # The committed state does not include work started by earlier requests in the same proposal.
            proposed_aspects = {write.aspect for _, write in proposal.drafts_since(PROPOSAL_START)}
            is_unblocked = proposed_aspects.isdisjoint(_WORK_ASPECTS) and not self._find_blockers(
                move, proposal.wall_ms
            )
            if is_unblocked and MovePhase(moves.reload_move(self.state, move).phase) == MovePhase.OFFERED:
                moves.close_source(proposal, move, self.replica.signer.public_key)

        return close

    async def _build_successor_tls(self, move: DomainMove, credentials: Credentials) -> ClientTls:
        """Builds the TLS configuration that the successor would use to connect to the new parent.

        Raises `WrongState`, `CaUnavailable` or `TrustError`.
        """
        issuer = self._require_issuer()
        if not self.replica.config.listen.enrollment_address:
            raise WrongState("its nodes need an enrollment listener (set listen.enrollment_address)")
        stranded_nodes = await scan_nodes(
            self.state, move.source, lambda scan, subjects: find_stranded_nodes(scan, move.source, subjects)
        )
        if stranded_nodes:
            raise WrongState(format_stranded_nodes(stranded_nodes))
        key, now = new_tls_key(), issuer.now()
        ca = open_successor_ca(issuer.current_ca(), credentials, move, now)
        chain = await issuer.sign(
            issue_controller_chain, ca, credentials, key, get_controller_id_for_domain(move.successor), now
        )
        name = get_domain_dns_name(ca.path[:-1], credentials.identity.trust_domain)
        return ClientTls.from_credentials(Credentials(key, chain, credentials.roots), name)

    async def _report_serving(self, move: DomainMove) -> ReplyWriter:
        """As the successor, reports that it is serving.

        The reply also proves that all copied data has arrived, because a successor cannot write until then (see
        `federation.state.moves.pause_reason`).
        """
        return partial(moves.write_reply, move=move, answer=MoveReply(serves={}))

    def _find_blockers(self, move: DomainMove, now_ms: int) -> list[str]:
        coordinator_domain = self.state.authority.find_domain_served_by(move.coordinator) or move.ancestor
        source_blockers = find_move_blockers(self.state, move.source, move.ancestor, coordinator_domain, now_ms)
        return [*source_blockers, *find_incoming_move_blockers(self.state, move.source)]

    def _require_issuer(self) -> Issuer:
        """Returns the certificate issuer. Raises `WrongState` if this controller has no CA."""
        if self._issuer is None:
            raise WrongState(
                f"the controller has no CA for {self._domain} (add a [ca] section to its configuration file)"
            )
        return self._issuer
