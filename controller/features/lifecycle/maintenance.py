"""Ends the maintenance of nodes when its time has expired."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from controller.fleet.facts import Facts, exists, find_node_home
from controller.fleet.lifecycle.transitions import end_expired_maintenance
from controller.fleet.node_flags import EXPIRES, may_have_flags
from controller.replica.reconciler import Reconciler, ReconcileResult
from federation.events.aspects import LIFECYCLE
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2, lifecycle_pb2

#: Longest time between two checks, in seconds. If the wall clock is set forward, this is noticed within that time.
LONGEST_WAIT_S = 30.0


class MaintenanceExpiry(Reconciler[Key]):
    """Ends maintenance in the domains of which this controller is master-of-record. Keys are those of lifecycles."""

    needs_recovery = True

    def begin(self) -> None:
        """Adds the nodes that may be in maintenance."""
        self.queue.scan(self._nodes)

    def _nodes(self) -> Iterator[Key | None]:
        state = self.state
        for domain, subject in state.subjects_everywhere("nodes"):
            can_expire = may_have_flags(state, domain, subject, EXPIRES)
            yield Key(domain, subject, LIFECYCLE) if can_expire else None

    def note(self, applied: AppliedCommit) -> None:
        """See `Reconciler.note`."""
        if applied.authority_changed:
            self.begin()
        for key in applied.of(LIFECYCLE):
            self.queue.add(key)

    async def reconcile(self, key: Key) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        recorded = self._recorded(StateScan(self.state), key)
        if recorded is None or not recorded.HasField("expire_time"):
            return None
        remaining_ms = recorded.expire_time.ToMilliseconds() - self.replica.steady_clock.now_ms()
        return (
            min(remaining_ms / 1000, LONGEST_WAIT_S)
            if remaining_ms > 0
            else partial(self._end, key=key)
        )

    def _end(self, proposal: Proposal, key: Key) -> None:
        new_state = end_expired_maintenance(self._recorded(proposal, key), proposal.wall_ms)
        if new_state is not None:
            new_state.decided_by = self.principal
            proposal.write(*key, new_state, principal=self.principal)
            record = audit_pb2.AuditRecord(
                action="node.maintenance_ended", resource=key.subject, message=new_state.reason
            )
            self.audit(proposal, key.domain, record)

    def _recorded(self, facts: Facts, key: Key) -> lifecycle_pb2.LifecycleState | None:
        """Returns the state of a node, or None if it is gone, or another controller decides."""
        home = find_node_home(facts, key.subject) if self.decides(key.domain) else None
        if home is None or home.domain != key.domain or not exists(facts, *key[:2]):
            return None
        recorded: lifecycle_pb2.LifecycleState | None = key.read(facts)
        return recorded
