"""A stand-in for the replica, with which the real write handlers run on a `DryRunState`."""

import time
from collections.abc import Hashable
from typing import Any

from controller.auth.authorizer import Authorizer
from controller.fleet.stamping import StampingCheck
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.writes import Forwarder, LocalWriteResult, WriteCall, WriteContext, Writer
from federation.events.clock import HybridClock
from federation.events.codec import Write
from federation.events.identifiers import StreamId
from federation.rules.authority import WriteDecision, WriteRoute
from federation.state.dry_run import DryRunState
from federation.writes.proposal import Proposal
from souverix.v1.receipt_pb2 import WriteReceipt


class DryRunReplica(Replica):
    """Reads and writes `state`, and shares everything else with `replica`.

    With `is_unrestricted`, a write is checked as if it needed no role, and had reached a healthy master-of-record.
    """

    is_dry_run = True
    writer: DryRunWriter

    def __init__(self, replica: Replica, state: DryRunState, *, is_unrestricted: bool) -> None:
        vars(self).update(vars(replica))
        self.state = state
        is_enforced = replica.authorizer.enforced and not is_unrestricted
        self.authorizer = Authorizer(state, self.identity.domain, self.config.access.admins, enforced=is_enforced)
        # Cache the grants now, so that a caller cannot gain a role from a binding in its own dry run.
        self.authorizer.grants()
        self.writer = DryRunWriter(self, state, self._forwarder, is_unrestricted=is_unrestricted)

    def journal(self) -> Journal:
        """Always raises `RuntimeError`."""
        raise RuntimeError("a dry run must not use the journal")


class DryRunWriter(Writer):
    """Decides each write on this replica, and adds its events to the state."""

    def __init__(self, replica: Replica, state: DryRunState, forwarder: Forwarder, *, is_unrestricted: bool) -> None:
        super().__init__(
            state,
            replica.journal,
            replica.durability,
            forwarder,
            replica.identity.domain,
            replica.read_commits,
            authorizer=replica.authorizer,
            get_own_build=lambda: replica.controller_build,
        )
        self._replica, self._dry_state, self._is_unrestricted = replica, state, is_unrestricted
        self._clock = HybridClock(state.clock)
        self._may_stamp = StampingCheck(state, self._own_domain, self._get_own_build)
        self._node_checks: tuple[int, dict[Hashable, Any]] = (state.next_offset, {})
        #: The events of the last write that succeeded.
        self.last_events: list[tuple[StreamId, Write]] = []

    async def execute(self, call: WriteCall) -> LocalWriteResult:
        """Runs a call that sets `validate_only`. Raises the errors of `Writer.execute`."""
        proposal, events = self.propose(), list[tuple[StreamId, Write]]()
        is_forwarded = call.needs_authority and self._decide_route(call).route is WriteRoute.FORWARD
        if is_forwarded or self._is_unrestricted:
            proposal.signing_blocked = ""
        start = proposal.mark()

        def decide(context: WriteContext) -> None:
            # A standby does not know the leader's links, and no replica knows those of another controller.
            assumes_link_up = is_forwarded or self._is_unrestricted or not self._replica.is_leader
            memoized_checks = self._get_node_checks() if call.resource.startswith("nodes/") else None
            call.decide(context._replace(assumes_link_up=assumes_link_up, memoized_checks=memoized_checks))
            events.extend(proposal.drafts_since(start))

        self._decide(call._replace(decide=decide), proposal)
        self._dry_state.assume(events)
        self.last_events = events
        return LocalWriteResult(WriteReceipt())

    def propose(self) -> Proposal:
        """Returns an empty proposal on the state."""
        replica, now_ms = self._replica, time.time_ns() // 1_000_000
        return Proposal(self._dry_state, replica.identity, self._clock, replica.signer, now_ms, None, self._may_stamp)

    def _get_node_checks(self) -> dict[Hashable, Any]:
        """Returns a cache that consecutive writes of nodes share, as the items of a batch do."""
        if self._node_checks[0] != self._dry_state.next_offset:
            self._node_checks = (self._dry_state.next_offset, {})
        return self._node_checks[1]

    def _route(self, call: WriteCall, controller: str) -> WriteDecision:
        """Routes a write like the real writer, except that this replica stands in for the master-of-record."""
        decision = self._decide_route(call)
        return WriteDecision(WriteRoute.LOCAL, controller) if decision.route is WriteRoute.FORWARD else decision

    def _decide_route(self, call: WriteCall) -> WriteDecision:
        tree, controller = self._state.authority, self._replica.identity.controller
        # The handler explains an unknown domain.
        if self._is_unrestricted or call.domain not in tree.records:
            return WriteDecision(WriteRoute.LOCAL, controller)
        # A master-of-record accepts a forwarded write only for the sender's subtree.
        may_forward = tree.is_within(call.domain, self._own_domain)
        if may_forward and self._replica.is_leader:
            return super()._route(call, controller)
        return tree.decide_write(controller, self._own_domain, call.domain, link_up=may_forward)
