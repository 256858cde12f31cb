"""Withdraws the marks of resolved attention items, so that an old mark cannot hide a recurrence of the problem.

The domain's master-of-record does this, and only for kinds derived from the event log, because it cannot see the local
observations of other controllers.
"""

from functools import partial

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Cause
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.marks import ACTIVE_STATES, build_withdrawal
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import ATTENTION_MARK
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from federation.writes.proposal import Proposal
from souverix.v1 import attention_pb2

#: Interval between checks of a mark, in seconds. A problem that recurs within this time is treated as one occurrence.
RECHECK_S = 2.0


class MarkCleaner(Reconciler[Key[attention_pb2.AttentionMark]]):
    """Withdraws obsolete marks in the domains for which this controller is the master-of-record."""

    def __init__(self, replica: Replica, feed: AttentionFeed) -> None:
        super().__init__(replica)
        self._feed = feed

    def enqueue_initial(self) -> None:
        """Queues all existing acknowledgements and snoozes."""
        marks = self.state.iter_subjects_in_all_domains("attention")
        self.queue.scan(lambda: (Key(*mark, ATTENTION_MARK) for mark in marks))

    @listens_to(ATTENTION_MARK)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Schedules a check of each acknowledgement or snooze that a commit changed."""
        for key in applied.select_keys(ATTENTION_MARK):
            self.queue.add(key, RECHECK_S)

    async def reconcile(self, key: Key[attention_pb2.AttentionMark]) -> ReconcileResult:
        """Cancels an acknowledgement or snooze once its problem has been resolved."""
        mark = key.require(self.state)
        kind = KINDS.get(mark.kind)
        if mark.state not in ACTIVE_STATES or kind is None or not kind.from_log:
            return None
        # A kind that is disabled on this controller may still be enabled on another controller.
        if not self._feed.is_enabled(kind):
            return None
        is_active = self._feed.queue.is_active(Cause(kind, key.domain, mark.subject))
        if is_active or not self._feed.has_caught_up or not self.has_authority(key.domain):
            return RECHECK_S
        return partial(self._withdraw, key=key)

    def _withdraw(self, proposal: Proposal, key: Key[attention_pb2.AttentionMark]) -> None:
        mark = key.require(proposal)
        if mark.state in ACTIVE_STATES:
            proposal.write(*key, build_withdrawal(mark), principal=self.principal)
