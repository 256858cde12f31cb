"""Writes the merge revisions of the policies for which this controller is the master-of-record."""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from controller.fleet.revisions.history import HISTORY_COLLECTIONS, get_policy_for_key
from controller.fleet.revisions.merges import is_merge_due, write_merge
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import EXISTENCE, POLICY, POLICY_HISTORY, POLICY_REVISION, ROLLOUT_DECISION_LOG
from federation.state.applied import AppliedCommit, Topic, listens_to

_COLLECTIONS: Final = tuple(f"{collection}/" for collection in HISTORY_COLLECTIONS)
_ASPECTS: Final = (EXISTENCE, POLICY, POLICY_HISTORY, POLICY_REVISION, ROLLOUT_DECISION_LOG)


class MergeRevisionReconciler(Reconciler[tuple[str, str]]):
    """Reconciles policies by domain and ID. It needs no autonomy, because it only delivers what users have written."""

    # The events that a restored controller has lost can include a merge revision.
    needs_recovery = True

    def enqueue_initial(self) -> None:
        """Queues all policies."""
        self.queue.scan(self._iter_all_policies)

    @listens_to(Topic.AUTHORITY_CHANGES, Topic.HOLD_CHANGES, *_COLLECTIONS)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the changed policies, and all policies whose master-of-record or backlog holds may have changed."""
        if applied.holds_changed:
            self.enqueue_initial()
        elif applied.authority_changed:
            self.queue.scan(partial(self._iter_policies, self.state.authority.list_related(applied.authority_domains)))
        keys = applied.select_resources(_COLLECTIONS, *_ASPECTS)
        policies = dict.fromkeys(filter(None, map(get_policy_for_key, keys)))
        self.queue.add_all(policy for policy in policies if self.has_authority(policy[0]))

    async def reconcile(self, key: tuple[str, str]) -> ReconcileResult:
        """Returns the write of a policy's merge revision, if one is due."""
        owner, policy = key
        return partial(write_merge, owner=owner, policy=policy) if is_merge_due(self.state, owner, policy) else None

    def _iter_all_policies(self) -> Iterator[tuple[str, str]]:
        return self._iter_policies(list(self.state.authority.records))

    def _iter_policies(self, domains: Iterable[str]) -> Iterator[tuple[str, str]]:
        for domain in filter(self.has_authority, domains):
            for subject in sorted(self.state.iter_subjects(domain, "policies")):
                yield domain, subject.partition("/")[2]
