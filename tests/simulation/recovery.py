"""The reconcilers that keep second copies of membership decisions, and that run recovery mode."""

from typing import Any

from controller.fleet import recovery
from controller.pki.storage_cipher import StorageCipher
from federation.state.recovery import RecoveryStatus
from federation.writes.membership_copies import MembershipCopies
from federation.writes.proposal import Proposal
from tests.simulation.replica import Replica


class Leader:
    """The recovery reconcilers of one leadership term."""

    def __init__(self, replica: Replica) -> None:
        controller = replica.controller
        cipher = StorageCipher(controller.name.encode())
        self.copies = MembershipCopies(replica.state, controller.domain, cipher)
        self._replica = replica
        self._is_writing = False

    @property
    def is_recovering(self) -> bool:
        """Whether the controller is in recovery mode."""
        return RecoveryStatus(self._replica.state, self._replica.identity).is_recovery_mode

    @property
    def extends_trust(self) -> bool:
        """Whether the controller would wrap keys for its members now."""
        return not (self.is_recovering or self.copies.has_work())

    def reconcile(self) -> None:
        """Submits the next write that is due."""
        replica = self._replica
        is_due = self.copies.has_work() or recovery.has_due_records(replica.state, replica.identity)
        if is_due and not self._is_writing:
            self._is_writing = True
            replica.submit(self._write, self._written)

    def _write(self, proposal: Proposal) -> None:
        if self.copies.has_work():
            figures = self._replica.controller.fleet.history.figures
            figures.reinstated += len(self.copies.write_pending(proposal))
        else:
            recovery.write_due_records(proposal)

    def _written(self, value: Any, error: Exception | None) -> None:
        self._is_writing = False
        if error is None:
            self._replica.later(0, self.reconcile)
