"""Ends the restore holds of this controller's nodes, whether or not they are connected.

`controller/fleet/assignment/restore_review.py` has the rules.
"""

from collections.abc import Iterator
from functools import partial

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.restore_holds import read_restore_hold
from controller.fleet.assignment.restore_review import has_explained_components, release_explained_components
from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.fleet.state_view import exists
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import EXISTENCE, PLACEMENT, RESTORE_HOLD
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan

#: A node's domain and subject.
_NodeRef = tuple[str, str]


class RestoreHoldReconciler(Reconciler[_NodeRef]):
    """Releases each held component when its assigned spec or a recovered report matches what the node runs."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        #: The domain of each node that has components in doubt, by subject.
        self._domains: dict[str, str] = {}

    def enqueue_initial(self) -> None:
        """Queues the nodes that have components in doubt."""
        self._domains.clear()
        self.queue.scan(self._scan_nodes)

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Queues the nodes whose hold, report or assigned spec may have changed."""
        self.queue.add_all((key.domain, key.subject) for key in applied_commit.select_keys(RESTORE_HOLD))
        if not self._domains:
            return
        if any(key.aspect in (*REVISION_ASPECTS, EXISTENCE) for key in applied_commit.non_node_keys()):
            self.queue.scan(self._list_nodes_in_doubt)
        self.queue.add_all(
            (self._domains[subject], subject) for subject in applied_commit.nodes() if subject in self._domains
        )

    async def reconcile(self, key: _NodeRef) -> ReconcileResult:
        """Returns the write that releases a node's explained components, if it has any."""
        domain, subject = key
        if not (self._is_served(domain, subject) and read_restore_hold(self.state, domain, subject)):
            if self._domains.get(subject) == domain:
                del self._domains[subject]
            return None
        self._domains[subject] = domain
        if has_explained_components(Assignments(self.state, domain).read_node(subject)):
            return partial(release_explained_components, domain=domain, subject=subject)
        return None

    def _is_served(self, domain: str, subject: str) -> bool:
        placement = PLACEMENT.read(self.state, domain, subject)
        return (
            domain in self.state.authority.find_domains_represented_by(self.controller_id)
            and exists(self.state, domain, subject)
            and (placement is None or placement.domain == domain)
        )

    def _list_nodes_in_doubt(self) -> list[_NodeRef]:
        return [(domain, subject) for subject, domain in self._domains.items()]

    def _scan_nodes(self) -> Iterator[_NodeRef | None]:
        """Yields the nodes that have components in doubt, and None for every other node that is scanned."""
        for domain in sorted(self.state.authority.find_domains_represented_by(self.controller_id)):
            for subject in self.state.iter_subjects(domain, "nodes"):
                yield (domain, subject) if read_restore_hold(StateScan(self.state), domain, subject) else None
