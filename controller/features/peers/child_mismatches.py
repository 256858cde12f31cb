"""Records whether a child's state differs from this controller's, so that upstream controllers can report it."""

from functools import partial

from controller.fleet.twin.hops import Hop, get_mismatch_key, has_recorded_mismatch
from controller.replica.children import get_child_controllers, is_child_controller
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.sync.verification import StateVerifier
from federation.events.aspects import CHILD_VERIFICATION
from federation.state.applied import AppliedCommit, listens_to
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import ChildVerification

#: Delay before a child is checked again. It limits the writes that a child can cause by changing its digests.
RECHECK_S = 10.0


class ChildMismatchRecorder(Reconciler[str]):
    """Writes a record when a state mismatch starts or ends. Queue keys are controller IDs."""

    def __init__(self, replica: Replica, verifier: StateVerifier) -> None:
        super().__init__(replica)
        self._verifier = verifier
        verifier.listeners.append(lambda peer: self.queue.add(peer, RECHECK_S))

    def enqueue_initial(self) -> None:
        """Queues the children that have a recorded or current mismatch."""
        for child, domain in get_child_controllers(self.replica.config, self.state).items():
            if has_recorded_mismatch(self.state, Hop(self.controller_id, child, domain)):
                self.queue.add(child)
        self.queue.add_all(mismatch.peer for mismatch in self._verifier.list_mismatches())

    @listens_to(CHILD_VERIFICATION)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the children whose record has changed, for example because a peer has returned it after a restore."""
        for key in applied.select_keys(CHILD_VERIFICATION):
            self.queue.add(key.subject.removeprefix("controllers/"), RECHECK_S)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Updates a child's record if it differs from the current verdict."""
        hop = Hop(self.controller_id, key, self.state.authority.find_domain_served_by(key) or "")
        if not is_child_controller(self.replica.config, self.state, key, hop.domain):
            return None
        await self._verifier.load(key)
        status = self._verifier.describe(key, lambda _: False)
        is_mismatch = status is not None and status.mismatch
        if is_mismatch == has_recorded_mismatch(self.state, hop):
            # A revocation or a data policy can end a mismatch without a new verdict.
            return RECHECK_S if is_mismatch else None
        return partial(self._write, hop=hop, record=ChildVerification(mismatch=is_mismatch))

    def _write(self, proposal: Proposal, hop: Hop, record: ChildVerification) -> None:
        proposal.write(*get_mismatch_key(hop), record, principal=self.principal)
