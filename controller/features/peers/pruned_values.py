"""Recovers pruned values that have become current again (see `federation.writes.pruned_values`)."""

from functools import partial

from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import PRUNED_VALUE_REQUEST, STREAM_REVOKED
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.writes import pruned_values


class PrunedValueReconciler(Reconciler[Key]):
    """Requests the values that this controller lacks, and answers the requests of other controllers."""

    _missing_count = 0

    def enqueue_initial(self) -> None:
        """Queues all missing values and all requests."""
        self._missing_count = len(self.state.voided.missing_predecessors)
        for key in pruned_values.iter_candidate_keys(self.state):
            self.queue.add(key)

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues new requests, or everything if the commit may have voided events."""
        missing_count = len(self.state.voided.missing_predecessors)
        if missing_count != self._missing_count or applied.select_keys(STREAM_REVOKED):
            self.enqueue_initial()
        for key in applied.select_keys(PRUNED_VALUE_REQUEST):
            self.queue.add(key)

    async def reconcile(self, key: Key) -> ReconcileResult:
        """Writes the request or the copies that are due for a key."""
        is_due = pruned_values.is_due(self.state, self.replica.identity, key)
        return partial(pruned_values.write_due, key=key) if is_due else None
