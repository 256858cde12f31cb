"""Gives a node's new domain access to the node's blobs after a move."""

from __future__ import annotations

import contextlib
import logging
from concurrent.futures import Future

from controller.replica.blobs import BlobStore, chunk_digests
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from federation.events.aspects import INVENTORY
from federation.state.applied import AppliedCommit

_log = logging.getLogger(__name__)


class ContentOwners:
    """Follows node moves at one replica."""

    def __init__(self, replica: Replica, blobs: BlobStore) -> None:
        self._replica = replica
        self._state = replica.state
        self._owners = blobs.owners
        self._listening = contextlib.ExitStack()

    async def start(self) -> None:
        """Follows moves from now on. The log must be replayed."""
        self._listening.enter_context(self._replica.changes.listen(self._on_commit))

    def _on_commit(self, applied: AppliedCommit) -> None:
        """Lets the blobs of a moved node follow it, if a controller that may read them has moved it."""
        state, table = self._state, self._state.authority
        for key in applied.of(INVENTORY):
            if len(state.domains_of_subject.get(key.subject, ())) < 2:
                continue
            for write in state.siblings(key):
                event = write.event()
                former = event.moved_from.domain
                mover = table.domain_served_by(write.origin.controller)
                if former and mover is not None and table.is_within(former, mover):
                    owned = (
                        ContentClaim(former, d)
                        for b in event.inventory.blobs
                        for d in chunk_digests(b)
                    )
                    self._owners.reported.share(owned, key.domain).add_done_callback(_log_failure)


def _log_failure(shared: Future[None]) -> None:
    if (error := shared.exception()) is not None:
        _log.warning("failed to reassign the blobs of a moved node", extra={"error": str(error)})
