"""Keeps the SBOM index of a running replica: which node has which SBOM, and what each SBOM contains.

A node's inventory names its SBOM document. A document that is not in the index is read once from the blobs, in a
worker thread. Until its chunks have arrived, its nodes count as not read. The indexed documents are kept across
restarts. A document that others have sent counts for a node only once the node's domain has sent it, too.
Which node has which document is read again from the state at each start.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import OrderedDict
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from controller.features.sboms.exposure import INVALID, NO_SBOM, NOT_READ, NodeDocuments
from controller.features.sboms.lineage import Lineage
from controller.features.sboms.sbom import (
    MAX_SBOM_BYTES,
    Reference,
    Sbom,
    SbomClaim,
    read_named,
    sbom_claim_in,
)
from controller.features.sboms.store import Document, SbomStore
from controller.fleet.facts import domains_of, home_of
from controller.fleet.twin.node_flags import HAS_BLOBS, may_be
from controller.replica.blobs import BlobStore, BlobStoreError
from controller.replica.owners import Owned
from controller.replica.replica import Replica
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from federation.events.aspects import EXISTENCE, INVENTORY, PLACEMENT
from federation.events.identifiers import Key
from federation.state.scan import Scan
from federation.state.state import Applied

_log = logging.getLogger(__name__)

#: The key under which missing documents are read.
DOCUMENTS: Final = "documents"

#: Documents added in one transaction of the index.
BATCH_SIZE: Final = 16

#: Seconds between two attempts to read missing documents.
RETRY_S: Final = 2.0

#: Missing documents tried at once.
TRIED_AT_ONCE: Final = 256

#: Missing documents that are remembered. A node whose document is beyond this limit is checked again when its next
#: inventory arrives.
MAX_WAITING: Final = 100_000

#: Documents kept in memory, by domain and digest. Most nodes share a few documents.
DOCUMENT_CACHE_SIZE: Final = 65_536


#: A domain, and a document that one of its nodes names.
_Claim = tuple[str, Reference]


class LiveSboms:
    """The SBOM index of one replica. `run` must be running, and `lineage.run` while the replica is master."""

    def __init__(self, replica: Replica, blobs: BlobStore, path: Path) -> None:
        self.nodes = NodeDocuments(replica.nodes.columns)
        self.lineage = Lineage(replica, self._requeue_all)
        self._replica = replica
        self._blobs = blobs
        self._path = path
        self._opened: SbomStore | None = None
        self._opening = threading.Lock()
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Nodes to check, and `DOCUMENTS` to read missing documents.
        self._queue: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._documents: OrderedDict[Owned, Document] = OrderedDict()
        #: Missing documents, and the nodes that have them.
        self._waiting: dict[_Claim, set[str]] = {}

    @property
    def store(self) -> SbomStore:
        """The indexed documents. The store is opened at the first access."""
        with self._opening:
            if self._opened is None:
                self._opened = SbomStore(self._path)
            return self._opened

    def close(self) -> None:
        """Closes the index."""
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    async def run(self) -> None:
        """Checks all nodes, then follows the log, until cancelled."""
        await self._replica.replayed()
        self._requeue_all()
        try:
            with self._replica.changes.listen(self._on_commit):
                while True:
                    for key in self._queue.due():
                        with self._queue.attempt(key):
                            await (self._read_some() if key == DOCUMENTS else self._index_node(key))
                            is_done = key != DOCUMENTS or not self._waiting
                            self._queue.done(key, None if is_done else RETRY_S)
                    await self._queue.wait()
        finally:
            self.close()

    def sbom_of(self, subject: str) -> SbomClaim | None:
        """Returns the SBOM that a node's inventory names, or None. A cold node stays cold."""
        return self.claim_of(subject)[1]

    async def document(self, domain: str, named: SbomClaim) -> Sbom | None:
        """Returns a document's contents, or None if it is not stored here for this domain, or is invalid."""
        content = await self._content((domain, named.reference))
        parsed = await asyncio.to_thread(read_named, content, named.digest) if content else None
        return parsed if isinstance(parsed, Sbom) else None

    def claim_of(self, subject: str) -> tuple[str, SbomClaim | None]:
        """Returns the domain of a node, and the SBOM that its inventory names."""
        state = self._replica.state
        if not any(
            may_be(state, domain, subject, HAS_BLOBS) for domain in domains_of(state, subject)
        ):
            return "", None
        facts = Scan(state)
        home = home_of(facts, subject)
        winner = facts.winner(Key(home.domain, subject, INVENTORY)) if home else None
        return (
            (home.domain, sbom_claim_in(winner.body()))
            if home and winner is not None
            else ("", None)
        )

    def _requeue_all(self) -> None:
        self._queue.scan(self._subjects)

    def _subjects(self) -> Iterator[str]:
        return (subject for _, subject in self._replica.state.subjects_everywhere("nodes"))

    def _on_commit(self, applied: Applied) -> None:
        keys = applied.of(INVENTORY, PLACEMENT, EXISTENCE)
        self._queue.add_all(subject for _, subject, _ in keys if subject.startswith("nodes/"))

    def _row_of(self, subject: str) -> int | None:
        row = self._replica.nodes.columns.ids.row_of(subject.partition("/")[2])
        return row if row is not None else self._replica.nodes.read_now(subject)

    async def _index_node(self, subject: str) -> None:
        domain, named = self.claim_of(subject)
        document = await self._indexed(Owned(domain, named.digest)) if named is not None else None
        row = self._row_of(subject)
        if row is None:
            return
        if named is None:
            self.nodes.put(row, NO_SBOM, 0)
        elif document is not None:
            number = INVALID if document.reason else document.number
            self.nodes.put(row, number, named.observed_ms)
            self.lineage.observe(subject, named.digest, named.observed_ms, document)
        else:
            self.nodes.put(row, NOT_READ, named.observed_ms)
            claim = (domain, named.reference)
            if claim in self._waiting or len(self._waiting) < MAX_WAITING:
                self._waiting.setdefault(claim, set()).add(subject)
                self._queue.add(DOCUMENTS)

    async def _indexed(self, owned: Owned) -> Document | None:
        """Returns a document of the index, or None if it is not there, or the domain has not sent it."""
        if owned not in self._documents and not await self._blobs.owners.reported.unproven([owned]):
            entries = await asyncio.to_thread(self.store.lookup, {owned.digest})
            if owned.digest in entries:
                self._remember(owned, entries[owned.digest])
        return self._documents.get(owned)

    def _remember(self, owned: Owned, document: Document) -> None:
        self._documents[owned] = document
        if len(self._documents) > DOCUMENT_CACHE_SIZE:
            self._documents.popitem(last=False)

    async def _read_some(self) -> None:
        """Reads those missing documents that have arrived."""
        batch: dict[_Claim, Sbom | str] = {}
        for claim in list(islice(self._waiting, TRIED_AT_ONCE)):
            content = await self._content(claim)
            if content is None:
                # Moved to the end, so that the others are tried first.
                self._waiting[claim] = self._waiting.pop(claim)
                continue
            parsed = await asyncio.to_thread(read_named, content, claim[1].digest)
            if parsed is None:
                self._refuse(claim)
                continue
            batch[claim] = parsed
            if len(batch) >= BATCH_SIZE:
                await self._index(batch)
                batch = {}
        if batch:
            await self._index(batch)

    async def _content(self, claim: _Claim) -> bytes | None:
        """Returns a document's bytes, or None while the domain lacks chunks. Returns b"" if they cannot be read."""
        domain, reference = claim
        try:
            if await self._blobs.missing_for_owners(
                Owned(domain, chunk) for chunk in reference.chunks
            ):
                return None
            return await self._blobs.assemble(reference.chunks, MAX_SBOM_BYTES)
        except (BlobStoreError, OSError):
            return b""

    def _refuse(self, claim: _Claim) -> None:
        """Marks the nodes' SBOM as invalid: its chunks do not match the digest. The real document may be valid."""
        for subject in self._waiting.pop(claim, ()):
            row = self._row_of(subject)
            if row is not None:
                self.nodes.put(row, INVALID, 0)

    async def _index(self, batch: dict[_Claim, Sbom | str]) -> None:
        proven = {claim: Owned(claim[0], claim[1].digest) for claim in batch}
        await self._blobs.owners.reported.add(proven.values())
        documents = [(proven[claim].digest, parsed) for claim, parsed in batch.items()]
        added = await asyncio.to_thread(self.store.add, documents)
        for claim, owned in proven.items():
            if owned.digest in added:
                self._remember(owned, added[owned.digest])
                self._queue.add_all(self._waiting.pop(claim, ()))
        if len(added) < len({digest for digest, _ in documents}):
            _log.error("SBOM index is full", extra={"path": str(self._path)})
