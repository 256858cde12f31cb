"""Publishes this controller's OIDC audience (see `controller.fleet.oidc_audiences`)."""

from controller.fleet.oidc_audiences import audience_key, compute_audience_digest
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import OIDC_AUDIENCE
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import OidcAudience


class AudiencePublisher(Reconciler[str]):
    """Keeps the published audience equal to the leader's configuration. Uses a single queue key."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        oidc = replica.config.access.oidc
        self._key = audience_key(replica.config.controller.domain)
        self._digest = compute_audience_digest(oidc.issuer, oidc.audience) if oidc else b""

    def enqueue_initial(self) -> None:
        """Queues a comparison."""
        self.queue.add(self.controller_id)

    @listens_to(Topic.AUTHORITY_CHANGES, OIDC_AUDIENCE)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues a comparison if this controller may have joined the tree, or a peer returned an earlier audience."""
        if applied.authority_changed or self._key in applied.select_keys(OIDC_AUDIENCE):
            self.enqueue_initial()

    async def reconcile(self, key: str) -> ReconcileResult:
        """Writes the audience if it has changed."""
        published = self._key.read(self.state) or OidcAudience()
        if published.digest == self._digest or self._key.domain not in self.state.authority.records:
            return None
        return self._publish

    def _publish(self, proposal: Proposal) -> None:
        proposal.write(*self._key, OidcAudience(digest=self._digest), principal=self.principal)
