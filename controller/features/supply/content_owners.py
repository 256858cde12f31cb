"""Gives a node's new domain access to the node's blobs after a move."""

import contextlib
import logging
from concurrent.futures import Future

from controller.content.blobs import BlobStore, chunk_digests
from controller.content.owners import ContentClaim
from controller.replica.replica import Replica
from federation.events.aspects import INVENTORY
from federation.state.applied import AppliedCommit, listens_to

_log = logging.getLogger(__name__)


class ContentOwners:
    """Updates blob ownership when nodes move between domains."""

    def __init__(self, replica: Replica, blobs: BlobStore) -> None:
        self._replica = replica
        self._state = replica.state
        self._owners = blobs.owners
        self._subscriptions = contextlib.ExitStack()

    async def start(self) -> None:
        """Starts watching for node moves. Call after the log has been replayed."""
        self._subscriptions.enter_context(self._replica.changes.listen(self._on_commit))

    @listens_to(INVENTORY)
    def _on_commit(self, applied: AppliedCommit) -> None:
        """Shares a moved node's blobs with its new domain, if the controller that moved the node may read them."""
        state, table = self._state, self._state.authority
        for key in applied.select_keys(INVENTORY):
            if len(state.domains_of_subject.get(key.subject, ())) < 2:
                continue
            for write in state.siblings(key):
                event = write.event()
                old_domain = event.moved_from.domain
                mover_domain = table.find_domain_served_by(write.origin.controller)
                if old_domain and mover_domain is not None and table.is_within(old_domain, mover_domain):
                    claims = (
                        ContentClaim(old_domain, digest)
                        for blob in event.inventory.blobs
                        for digest in chunk_digests(blob)
                    )
                    self._owners.reported.share(claims, key.domain).add_done_callback(_log_failure)


def _log_failure(future: Future[None]) -> None:
    if (error := future.exception()) is not None:
        _log.warning("failed to reassign the blobs of a moved node", extra={"error": str(error)})
