"""Records the revocation of the join tokens whose creator has been revoked.

The token's controller rejects such a token without this record. Other controllers need the record to list the token
correctly, because they cannot decrypt the creator's certificate, and users of different CAs can have the same name.
"""

from copy import deepcopy
from functools import partial

from controller.features.enrollment.token_validity import is_creator_revoked
from controller.fleet.enrollment import tokens
from controller.fleet.revocation import targets
from controller.fleet.state_view import StateView
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import JOIN_TOKEN
from federation.state.applied import AppliedCommit, listens_to
from federation.writes.proposal import Proposal


class JoinTokenReconciler(Reconciler[str]):
    """Reconciles the join tokens of this controller's own domain, by subject."""

    # The events that a restored controller has lost can include a token's use.
    needs_recovery = True

    def enqueue_initial(self) -> None:
        """Queues all tokens."""
        self.queue.scan(self._list_tokens)

    @listens_to(f"{targets.COLLECTION}/")
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues all tokens after a revocation."""
        self.enqueue_initial()

    async def reconcile(self, key: str) -> ReconcileResult:
        """Returns the write that revokes a token, if one is due."""
        return partial(self._revoke, subject=key) if self._is_due(self.state, key) else None

    def _list_tokens(self) -> list[str]:
        return sorted(self.state.iter_subjects(self.replica.identity.domain, tokens.COLLECTION))

    def _is_due(self, state_view: StateView, subject: str) -> bool:
        record = JOIN_TOKEN.read(state_view, self.replica.identity.domain, subject)
        if record is None or not tokens.is_revocable(record, wall_clock_ms()):
            return False
        return is_creator_revoked(self.replica, record)

    def _revoke(self, proposal: Proposal, subject: str) -> None:
        if self._is_due(proposal, subject):
            domain = self.replica.identity.domain
            record = deepcopy(JOIN_TOKEN.require(proposal, domain, subject))
            record.revoked = True
            proposal.write(domain, subject, JOIN_TOKEN, record, principal=self.principal)
