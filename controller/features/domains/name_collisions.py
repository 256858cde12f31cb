"""Records the loser when two nodes have the same ID, and notifies the parent when a domain that it rejected is deleted.

The decisions are made in `federation/writes/node_chains.py` and `federation/sync/name_claims.py`.
"""

from functools import partial

from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import EXISTENCE, NAME_COLLISION, PLACEMENT
from federation.state.applied import AppliedCommit, listens_to
from federation.state.name_collisions import COLLECTION
from federation.sync.name_claims import find_pending_withdrawals, write_withdrawals
from federation.writes.node_chains import find_pending_collisions, record_collisions

#: The queue key that stands for all rejected domains.
DOMAINS = "domains"


class NameCollisionReconciler(Reconciler[str]):
    """Reconciles name collisions. Queue keys are node subjects ("nodes/{id}") and `DOMAINS`."""

    def enqueue_initial(self) -> None:
        """Queues the rejected domains, and all node IDs that occur in more than one domain."""
        self.queue.add(DOMAINS)
        self.queue.scan(self.state.table.shared_nodes.copy)

    @listens_to(PLACEMENT, EXISTENCE, NAME_COLLISION)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the node and domain IDs whose collision status a commit may have changed."""
        for key in applied.select_keys(PLACEMENT, EXISTENCE, NAME_COLLISION):
            subject = key.subject.removeprefix(f"{COLLECTION}/")
            if subject.startswith(f"{DOMAINS}/"):
                self.queue.add(DOMAINS)
            elif len(self.state.domains_of_subject.get(subject, ())) > 1:
                self.queue.add(subject)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Records a node ID collision, or withdraws the ID claims of rejected domains that have been deleted."""
        if key == DOMAINS:
            own_domain = self.replica.config.controller.domain
            return write_withdrawals if find_pending_withdrawals(self.state, own_domain) else None
        return partial(record_collisions, subject=key) if find_pending_collisions(self.state, key) else None
