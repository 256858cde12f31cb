"""Takes nodes out of maintenance when their maintenance period expires."""

from collections.abc import Iterable, Iterator
from functools import partial

from controller.fleet.lifecycle.transitions import end_expired_maintenance
from controller.fleet.node_flags import EXPIRES, list_flagged
from controller.fleet.state_view import StateView, exists, find_node_placement
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import LIFECYCLE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, lifecycle_pb2

#: Maximum seconds between checks. This limits how long a forward jump of the wall clock goes unnoticed.
MAX_WAIT_S = 30.0


class MaintenanceExpiry(Reconciler[Key]):
    """Ends expired maintenance in the domains for which this controller is master-of-record. Queues lifecycle keys."""

    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        #: The domains for which this controller is master-of-record.
        self._domains: set[str] = set()

    def enqueue_initial(self) -> None:
        """Queues the nodes that may be in maintenance."""
        self._domains.clear()
        self._update_domains(self.state.authority.records)

    def _update_domains(self, domains: Iterable[str]) -> None:
        for domain in domains:
            if not self.has_authority(domain):
                self._domains.discard(domain)
            elif domain not in self._domains:
                self._domains.add(domain)
                self.queue.scan(partial(self._scan_nodes, domain))

    def _scan_nodes(self, domain: str) -> Iterator[Key]:
        for subject in list_flagged(self.state, domain, EXPIRES):
            yield Key(domain, subject, LIFECYCLE)

    @listens_to(Topic.AUTHORITY_CHANGES, LIFECYCLE)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the nodes whose new lifecycle state expires, and scans the domains that this controller took over."""
        self._update_domains(applied.authority_domains)
        for key in applied.select_keys(LIFECYCLE):
            lifecycle = key.read(self.state) if self.has_authority(key.domain) else None
            if lifecycle is not None and lifecycle.HasField("expire_time"):
                self.queue.add(key)

    async def reconcile(self, key: Key) -> ReconcileResult:
        """Ends a node's maintenance if it has expired, or returns the seconds until the next check."""
        lifecycle = self._read_lifecycle(StateScan(self.state), key)
        if lifecycle is None or not lifecycle.HasField("expire_time"):
            return None
        remaining_ms = lifecycle.expire_time.ToMilliseconds() - self.replica.steady_clock.now_ms()
        return min(remaining_ms / 1000, MAX_WAIT_S) if remaining_ms > 0 else partial(self._end_maintenance, key=key)

    def _end_maintenance(self, proposal: Proposal, key: Key) -> None:
        new_state = end_expired_maintenance(self._read_lifecycle(proposal, key), proposal.wall_ms)
        if new_state is not None:
            new_state.decided_by = self.principal
            proposal.write(*key, new_state, principal=self.principal)
            record = audit_pb2.AuditRecord(
                action="node.maintenance_ended", resource=key.subject, message=new_state.reason
            )
            self.audit(proposal, key.domain, record)

    def _read_lifecycle(self, state_view: StateView, key: Key) -> lifecycle_pb2.LifecycleState | None:
        """Returns a node's lifecycle state.

        Returns None if the node was deleted or moved, or if this controller is not its master-of-record.
        """
        placement = find_node_placement(state_view, key.subject) if self.has_authority(key.domain) else None
        if placement is None or placement.domain != key.domain or not exists(state_view, *key[:2]):
            return None
        lifecycle: lifecycle_pb2.LifecycleState | None = key.read(state_view)
        return lifecycle
