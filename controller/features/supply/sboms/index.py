"""Maintains a running replica's SBOM index: each node's SBOMs, and each SBOM's packages.

A node's inventory references its host SBOM, and its measured digests identify releases and their SBOMs. Each new
document is parsed once, in a worker thread. Until all of its chunks have arrived, its nodes are reported as not read.

An indexed document applies to a node only if the node's or release's domain has also supplied it, so knowing a digest
does not reveal another domain's SBOM. Indexed documents persist across restarts. The mapping from nodes to documents is
rebuilt at startup.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.supply.sboms.exposure import (
    INVALID,
    NO_SBOM,
    NOT_MEASURED,
    NOT_READ,
    NodeDocuments,
)
from controller.features.supply.sboms.lineage import LineageRecorder, SbomObservation
from controller.features.supply.sboms.releases import ReleaseSbom, ReleaseSbomCache
from controller.features.supply.sboms.sbom import (
    MAX_SBOM_BYTES,
    Sbom,
    SbomClaim,
    SbomReference,
    find_sbom_claim,
    verify_and_parse,
)
from controller.features.supply.sboms.store import IndexedSbom, SbomStore
from controller.fleet.node_flags import HAS_BLOBS, may_have_flags
from controller.fleet.state_view import find_node_placement, get_subject_domains
from controller.fleet.supply.installed import InstalledComponent
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.ids import GROWTH_FRACTION
from controller.replica.blobs import BlobStore, BlobStoreError
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from controller.scheduling.work_queue import WorkQueue
from controller.sync.content.sboms import SbomExchange
from controller.sync.content.stored_sboms import DeclaredSbom, find_declared_sbom
from controller.telemetry import catalogue
from federation.events.aspects import ARTIFACT, EXISTENCE, INVENTORY, PLACEMENT
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.scan import StateScan

_log = logging.getLogger(__name__)

#: The work queue key for indexing pending host SBOMs.
HOST_SBOMS_KEY: Final = "documents"

#: The number of documents added per index transaction.
BATCH_SIZE: Final = 16

#: Retry interval for missing documents, in seconds.
RETRY_S: Final = 2.0

#: Maximum number of missing documents checked per attempt.
MAX_CHECKS_PER_ATTEMPT: Final = 256

#: Maximum number of missing documents to track. Beyond this limit, a node is rechecked when its next inventory arrives.
MAX_WAITING: Final = 100_000

#: The number of index entries cached by domain and digest. Most nodes share a few documents.
DOCUMENT_CACHE_SIZE: Final = 65_536


#: A domain, and an SBOM that one of its nodes references.
_Claim = tuple[str, SbomReference]

#: The placeholder entry for a release SBOM whose chunks do not match its digest.
_MISMATCH: Final = IndexedSbom(INVALID, "SBOM_MISMATCH", 0, 0)


class RunningComponent(NamedTuple):
    """A component installed on a node, with its release and SBOM."""

    #: The component name, or the node ID if the component is unnamed.
    component: str
    release: ReleaseSbom
    #: None if the release has no SBOM or the SBOM is not indexed yet.
    document: IndexedSbom | None

    @property
    def number(self) -> int:
        """The SBOM's document number, or a sentinel such as `NO_SBOM`."""
        if self.release.sbom is None:
            return NO_SBOM if self.release.is_measured else NOT_MEASURED
        return _document_number(self.document)


class LiveSboms:
    """A replica's SBOM index. Start `run` as a background task and, on the leader, `lineage.run` too."""

    def __init__(
        self, replica: Replica, blobs: BlobStore, exchange: SbomExchange, path: Path
    ) -> None:
        self.nodes = NodeDocuments(replica.nodes.columns)
        self.lineage = LineageRecorder(replica, self._requeue_all)
        self._replica = replica
        self._blobs = blobs
        self._exchange = exchange
        self._releases = ReleaseSbomCache(replica.state)
        self._path = path
        self._store: SbomStore | None = None
        self._open_lock = threading.Lock()
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Keys are node subjects, release SBOMs to index, changed artifacts, and `HOST_SBOMS_KEY`.
        self._queue: WorkQueue[str | DeclaredSbom | Key] = WorkQueue(type(self).__name__, errors)
        self._documents: OrderedDict[ContentClaim, IndexedSbom] = OrderedDict()
        #: Maps each missing host SBOM to the nodes that reference it.
        self._pending_claims: dict[_Claim, set[str]] = {}
        self._release_documents: OrderedDict[DeclaredSbom, IndexedSbom] = OrderedDict()
        #: Maps each missing release SBOM to the domains whose nodes need it.
        self._waiting_releases: dict[DeclaredSbom, set[str]] = {}
        #: Each row's code in the "installed" column at the time when the node was last indexed.
        self._indexed_codes = np.zeros(0, np.int32)
        #: Domains in which all nodes with components must be reindexed.
        self._stale_domains: set[str] = set()

    @property
    def store(self) -> SbomStore:
        """The SBOM store, opened on first access."""
        with self._open_lock:
            if self._store is None:
                self._store = SbomStore(self._path)
            return self._store

    @property
    def added_count(self) -> int:
        """The number of documents added since the store was opened. Does not block."""
        return self._store.added_count if self._store is not None else 0

    def close(self) -> None:
        """Closes the index."""
        if self._store is not None:
            self._store.close()
            self._store = None

    async def run(self) -> None:
        """Indexes all nodes, and then applies changes from the log until cancelled."""
        await self._replica.wait_until_replayed()
        self._requeue_all()
        replica = self._replica
        try:
            with replica.changes.listen(self._on_commit), replica.nodes.listen(self._on_rows):
                while True:
                    for key in self._queue.pop_due():
                        with self._queue.attempt(key):
                            self._queue.done(key, None if await self._process(key) else RETRY_S)
                    await self._queue.wait()
        finally:
            self.close()

    def host_sbom(self, subject: str) -> SbomClaim | None:
        """Returns a node's host SBOM reference, or None. Does not load a cold node into the state cache."""
        return self.read_host_claim(subject)[1]

    async def load_host_sbom(self, domain: str, claim: SbomClaim) -> Sbom | None:
        """Loads and parses a host SBOM. Returns None if it is invalid, or is not stored locally for `domain`."""
        content = await self._read_content((domain, claim.reference))
        parsed_sbom = (
            await asyncio.to_thread(verify_and_parse, content, claim.digest) if content else None
        )
        return parsed_sbom if isinstance(parsed_sbom, Sbom) else None

    async def load_release_sbom(self, sbom: DeclaredSbom) -> Sbom | None:
        """Loads and parses a release SBOM. Returns None if it is invalid or is not stored locally."""
        content = await self._exchange.read(sbom)
        parsed_sbom = (
            await asyncio.to_thread(verify_and_parse, content, sbom.digest) if content else None
        )
        return parsed_sbom if isinstance(parsed_sbom, Sbom) else None

    async def release_number(self, sbom: DeclaredSbom) -> int:
        """Indexes a release SBOM, even if no node runs the release, and returns its document number or a sentinel.

        Requests a missing document from peers without waiting for it. Raises `OSError`.
        """
        document = self._release_documents.get(sbom)
        if document is None and (content := await self._exchange.read(sbom)) is not None:
            document = await self._index_release(sbom, content)
        return _document_number(document)

    async def fetch_releases(self, sboms: Iterable[DeclaredSbom]) -> None:
        """Indexes release SBOMs, waiting briefly for peers to send missing documents. Raises `OSError`."""
        missing_sboms = [sbom for sbom in sboms if sbom not in self._release_documents]
        for sbom in await self._exchange.wait_for_available(missing_sboms):
            await self.release_number(sbom)

    def running_components(self, row: int) -> list[RunningComponent]:
        """Returns the release and SBOM of each component on the node in `row`."""
        domain = self._column_value("domain", row)
        return [
            self.resolve_component(domain, installed)
            for installed in self._column_value("installed", row)
        ]

    def resolve_component(
        self, domain: str, installed_component: InstalledComponent
    ) -> RunningComponent:
        """Resolves an installed component to its release and SBOM, as seen from `domain`."""
        release = self._releases.get(domain, installed_component)
        document = self._release_documents.get(release.sbom) if release.sbom else None
        return RunningComponent(installed_component.component, release, document)

    def read_host_claim(self, subject: str) -> tuple[str, SbomClaim | None]:
        """Returns a node's domain and host SBOM reference. The domain may be empty if there is no SBOM."""
        state = self._replica.state
        if not any(
            may_have_flags(state, domain, subject, HAS_BLOBS)
            for domain in get_subject_domains(state, subject)
        ):
            return "", None
        state_view = StateScan(state)
        placement = find_node_placement(state_view, subject)
        winner = state_view.winner(Key(placement.domain, subject, INVENTORY)) if placement else None
        return (
            (placement.domain, find_sbom_claim(winner.body()))
            if placement and winner is not None
            else ("", None)
        )

    def _requeue_all(self) -> None:
        self._queue.scan(self._subjects)

    def _subjects(self) -> Iterator[str]:
        return (subject for _, subject in self._replica.state.iter_subjects_in_all_domains("nodes"))

    def _on_commit(self, applied: AppliedCommit) -> None:
        keys = applied.select_keys(INVENTORY, PLACEMENT, EXISTENCE)
        self._queue.add_all(subject for _, subject, _ in keys if subject.startswith("nodes/"))
        artifacts = applied.select_keys(ARTIFACT, EXISTENCE)
        self._queue.add_all(key for key in artifacts if key.subject.startswith("artifacts/"))
        if applied.authority_changed:
            self._requeue_domains(self._releases.invalidate_all())

    def _on_rows(self, rows: npt.NDArray[np.int64], change: NodeChange) -> None:
        """Requeues the nodes whose installed components changed. Most reports leave them unchanged."""
        columns = self._replica.nodes.columns
        if NodeChange.FACTS in change:
            changed_rows = rows[
                self._get_indexed_codes()[rows] != columns.column("installed", rows)
            ]
            self._queue.add_all(columns.subjects(changed_rows))

    def _get_indexed_codes(self) -> npt.NDArray[np.int32]:
        """Returns the last indexed "installed" code of each node, growing the array if nodes were added."""
        rows = len(self._replica.nodes.columns)
        if rows > len(self._indexed_codes):
            self._indexed_codes = np.pad(
                self._indexed_codes,
                (0, int(rows * (1 + GROWTH_FRACTION)) - len(self._indexed_codes)),
            )
        return self._indexed_codes

    def _requeue_domains(self, domains: set[str]) -> None:
        if domains:
            self._stale_domains |= domains
            self._queue.scan(self._find_stale_subjects)

    def _find_stale_subjects(self) -> Iterator[str]:
        """Returns the nodes with installed components in the domains marked for reindexing, and clears the marks."""
        columns = self._replica.nodes.columns
        domains, self._stale_domains = self._stale_domains, set()
        is_stale = columns.in_domains(domains) & (columns.column("installed") != 0)
        return columns.subjects(np.flatnonzero(is_stale))

    def _column_value(self, column: str, row: int) -> Any:
        columns = self._replica.nodes.columns
        return columns.values[column].values[columns.column(column).item(row)]

    def _find_row(self, subject: str) -> int | None:
        row = self._replica.nodes.columns.ids.find_row(subject.partition("/")[2])
        return row if row is not None else self._replica.nodes.read_now(subject)

    async def _process(self, key: str | DeclaredSbom | Key) -> bool:
        """Processes a work queue key. Returns False if a document is still missing and the key should be retried."""
        if isinstance(key, DeclaredSbom):
            return await self._read_release(key)
        if not isinstance(key, str):
            self._requeue_domains(self._releases.invalidate(key.domain, key.subject))
        elif key == HOST_SBOMS_KEY:
            await self._index_pending()
            return not self._pending_claims
        else:
            await self._index_node(key)
        return True

    async def _index_node(self, subject: str) -> None:
        """Records a node's host and release SBOMs, and queues any that are not indexed yet."""
        domain, host_sbom = self.read_host_claim(subject)
        document = (
            await self._lookup_document(ContentClaim(domain, host_sbom.digest))
            if host_sbom is not None
            else None
        )
        row = self._find_row(subject)
        if row is None:
            return
        if self._replica.nodes.is_dirty(subject) and self._column_value("installed", row):
            self._replica.nodes.read_now(
                subject
            )  # The node may have moved to a domain with different releases.
        observations = self._index_releases(row)
        if host_sbom is None:
            self.nodes.put_host(row, NO_SBOM, 0)
        else:
            self.nodes.put_host(row, _document_number(document), host_sbom.observed_ms)
            claim = (domain, host_sbom.reference)
            if document is not None:
                observations.append(
                    SbomObservation(host_sbom.digest, document, host_sbom.observed_ms)
                )
            elif claim in self._pending_claims or len(self._pending_claims) < MAX_WAITING:
                self._pending_claims.setdefault(claim, set()).add(subject)
                self._queue.add(HOST_SBOMS_KEY)
        self.lineage.observe(subject, observations)

    def _index_releases(self, row: int) -> list[SbomObservation]:
        """Records the SBOMs of a node's components, queues missing SBOMs, and returns the indexed SBOMs."""
        self._get_indexed_codes()[row] = self._replica.nodes.columns.column("installed")[row]
        running_components, observations = self.running_components(row), []
        self.nodes.put_releases(row, (entry.number for entry in running_components))
        for component, (_, artifact, version, sbom), document in running_components:
            if sbom is not None and document is not None:
                observations.append(
                    SbomObservation(sbom.digest, document, 0, component, artifact, version)
                )
            elif sbom is not None:
                if sbom not in self._waiting_releases:
                    self._queue.add(sbom)
                self._waiting_releases.setdefault(sbom, set()).add(
                    self._column_value("domain", row)
                )
        return observations

    async def _read_release(self, sbom: DeclaredSbom) -> bool:
        """Indexes a pending release SBOM. Returns False if it is still needed but cannot be indexed yet."""
        content = await self._exchange.read(sbom)
        if content is None:
            if find_declared_sbom(self._replica.state, sbom.domain, sbom.digest) is not None:
                return False
            del self._waiting_releases[sbom]
            return True
        if await self._index_release(sbom, content) is None:
            return False
        self._requeue_domains(self._waiting_releases.pop(sbom))
        return True

    async def _index_release(self, sbom: DeclaredSbom, content: bytes) -> IndexedSbom | None:
        """Returns a release SBOM's index entry, adding it if necessary. Returns None if the index is full."""
        document: IndexedSbom | None = _MISMATCH
        if content:
            document = (await asyncio.to_thread(self.store.lookup, [sbom.digest])).get(sbom.digest)
        if document is None:
            parsed_sbom = await asyncio.to_thread(verify_and_parse, content, sbom.digest)
            added_documents = await self._add([(sbom.digest, parsed_sbom or _MISMATCH.reason)])
            if (document := added_documents.get(sbom.digest)) is None:
                return None
        self._release_documents[sbom] = document
        if len(self._release_documents) > DOCUMENT_CACHE_SIZE:
            self._release_documents.popitem(last=False)
        return document

    async def _lookup_document(self, claim: ContentClaim) -> IndexedSbom | None:
        """Returns a host SBOM's index entry, or None if it is not indexed or the domain has not supplied it."""
        if claim not in self._documents and not await self._blobs.owners.reported.unproven([claim]):
            entries = await asyncio.to_thread(self.store.lookup, {claim.digest})
            if claim.digest in entries:
                self._cache_document(claim, entries[claim.digest])
        return self._documents.get(claim)

    def _cache_document(self, claim: ContentClaim, document: IndexedSbom) -> None:
        self._documents[claim] = document
        if len(self._documents) > DOCUMENT_CACHE_SIZE:
            self._documents.popitem(last=False)

    async def _index_pending(self) -> None:
        """Indexes the pending host SBOMs whose chunks have arrived."""
        batch: dict[_Claim, Sbom | str] = {}
        for claim in list(islice(self._pending_claims, MAX_CHECKS_PER_ATTEMPT)):
            content = await self._read_content(claim)
            if content is None:
                # Move it to the back, so that other documents are tried first next time.
                self._pending_claims[claim] = self._pending_claims.pop(claim)
                continue
            parsed_sbom = await asyncio.to_thread(verify_and_parse, content, claim[1].digest)
            if parsed_sbom is None:
                self._mark_invalid(claim)
                continue
            batch[claim] = parsed_sbom
            if len(batch) >= BATCH_SIZE:
                await self._index_batch(batch)
                batch = {}
        if batch:
            await self._index_batch(batch)

    async def _read_content(self, claim: _Claim) -> bytes | None:
        """Returns a document's bytes, None if the domain has not supplied all chunks, or b"" on a read error."""
        domain, reference = claim
        try:
            if await self._blobs.missing_for_owners(
                ContentClaim(domain, chunk) for chunk in reference.chunks
            ):
                return None
            return await self._blobs.assemble(reference.chunks, MAX_SBOM_BYTES)
        except (BlobStoreError, OSError):
            return b""

    def _mark_invalid(self, claim: _Claim) -> None:
        """Marks the waiting nodes' SBOM as invalid because its chunks do not match the digest.

        The digest is not recorded as invalid, because the genuine document may be valid.
        """
        for subject in self._pending_claims.pop(claim, ()):
            row = self._find_row(subject)
            if row is not None:
                self.nodes.put_host(row, INVALID, 0)

    async def _index_batch(self, batch: dict[_Claim, Sbom | str]) -> None:
        """Adds parsed host SBOMs to the index, and requeues the nodes that were waiting for them."""
        content_claims = {claim: ContentClaim(claim[0], claim[1].digest) for claim in batch}
        await self._blobs.owners.reported.add(content_claims.values())
        documents = [
            (content_claims[claim].digest, parsed_sbom) for claim, parsed_sbom in batch.items()
        ]
        entries = await self._add(documents)
        for claim, content_claim in content_claims.items():
            if content_claim.digest in entries:
                self._cache_document(content_claim, entries[content_claim.digest])
                self._queue.add_all(self._pending_claims.pop(claim, ()))

    async def _add(self, documents: list[tuple[str, Sbom | str]]) -> dict[str, IndexedSbom]:
        added_documents = await asyncio.to_thread(self.store.add, documents)
        if len(added_documents) < len({digest for digest, _ in documents}):
            _log.error("SBOM index is full", extra={"path": str(self._path)})
        return added_documents


def _document_number(document: IndexedSbom | None) -> int:
    if document is None:
        return NOT_READ
    return INVALID if document.reason else document.number
