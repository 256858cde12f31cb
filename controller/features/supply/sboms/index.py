"""Maintains a running replica's SBOM index: each node's SBOMs, and each SBOM's packages.

A node's inventory references its host SBOM, and its measured digests identify releases and their SBOMs. Each new
document is parsed once, in a worker thread. Until all of its chunks have arrived, its nodes are reported as not read.

An indexed document applies to a node only if the node's or release's domain has also supplied it, so knowing a digest
does not reveal another domain's SBOM. Indexed documents persist across restarts. The mapping from nodes to documents is
rebuilt at startup from the read model's columns, once for each group of nodes with the same software.
"""

import asyncio
import logging
import threading
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from controller.content.blobs import BlobStore, BlobStoreError
from controller.content.owners import ContentClaim
from controller.features.supply.sboms.exposure import INVALID, NO_SBOM, NOT_MEASURED, NOT_READ, NodeDocuments
from controller.features.supply.sboms.lineage import LineageRecorder, SbomObservation
from controller.features.supply.sboms.pending_nodes import NodeGroup, PendingNodes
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
from controller.fleet.state_view import find_node_placement
from controller.fleet.supply.installed import InstalledComponent
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.blob_groups import read_shared_inventories
from controller.readmodel.live_columns import MAX_WAIT_S
from controller.readmodel.row_groups import Rows, split_rows
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.throttle import Throttle
from controller.scheduling.work_queue import WorkQueue
from controller.sync.content.sboms import SbomExchange
from controller.sync.content.stored_sboms import DeclaredSbom, find_declared_sbom
from controller.telemetry import catalogue
from federation.events.aspects import ARTIFACT, EXISTENCE, INVENTORY
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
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

_Work = NodeGroup | DeclaredSbom | Key | str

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

    def __init__(self, replica: Replica, blobs: BlobStore, exchange: SbomExchange, path: Path) -> None:
        self.nodes = NodeDocuments(replica.nodes.columns)
        self.lineage = LineageRecorder(replica, self._requeue_domains)
        self._replica = replica
        self._blobs = blobs
        self._exchange = exchange
        self._releases = ReleaseSbomCache(replica.state)
        self._path = path
        self._store: SbomStore | None = None
        self._open_lock = threading.Lock()
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Keys are node groups, release SBOMs to index, changed artifacts, and `HOST_SBOMS_KEY`.
        self._queue: WorkQueue[_Work] = WorkQueue(type(self).__name__, errors)
        self._documents: OrderedDict[ContentClaim, IndexedSbom] = OrderedDict()
        #: Maps each missing host SBOM to the `blobs_hash` values of the nodes that reference it.
        self._pending_claims: dict[_Claim, set[int]] = {}
        self._release_documents: OrderedDict[DeclaredSbom, IndexedSbom] = OrderedDict()
        #: Maps each missing release SBOM to the domains whose nodes need it.
        self._waiting_releases: dict[DeclaredSbom, set[str]] = {}
        self._columns = replica.nodes.columns
        self._pending_nodes = PendingNodes(self._columns)
        self._throttle = Throttle()
        #: Clear while a pass is running, or a reader is waiting for the next pass.
        self._idle_event = asyncio.Event()
        self._idle_event.set()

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
        self._pending_nodes.add_all()
        self._queue.scan(self._pending_nodes.pop_groups)
        replica = self._replica
        try:
            with replica.changes.listen(self._on_commit), replica.nodes.listen(self._on_rows):
                while True:
                    await self._run_pass()
                    await self._queue.wait()
                    await self._throttle.wait()
        finally:
            self.close()

    async def _run_pass(self) -> None:
        """Processes keys until none is due."""
        self._idle_event.clear()
        try:
            while True:
                for key in self._queue.pop_due():
                    with self._queue.attempt(key):
                        self._queue.done(key, None if await self._process(key) else RETRY_S)
                if self._queue.is_idle:
                    return
                await self._queue.wait()
        finally:
            self._idle_event.set()

    async def catch_up(self) -> None:
        """Waits up to `MAX_WAIT_S` until the index reflects the read model. Call it before answering an RPC."""
        if self._queue.has_backlog:
            self._idle_event.clear()
            self._throttle.skip()
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_WAIT_S):
                await self._idle_event.wait()

    def host_sbom(self, subject: str) -> SbomClaim | None:
        """Returns a node's host SBOM reference, or None. Does not load a cold node into the state cache."""
        state_view = StateScan(self._replica.state)
        placement = find_node_placement(state_view, subject)
        inventory = INVENTORY.read(state_view, placement.domain, subject) if placement else None
        return find_sbom_claim(inventory) if inventory is not None else None

    async def load_host_sbom(self, domain: str, claim: SbomClaim) -> Sbom | None:
        """Loads and parses a host SBOM. Returns None if it is invalid, or is not stored locally for `domain`."""
        content = await self._read_content((domain, claim.reference))
        parsed_sbom = await asyncio.to_thread(verify_and_parse, content, claim.digest) if content else None
        return parsed_sbom if isinstance(parsed_sbom, Sbom) else None

    async def load_release_sbom(self, sbom: DeclaredSbom) -> Sbom | None:
        """Loads and parses a release SBOM. Returns None if it is invalid or is not stored locally."""
        content = await self._exchange.read(sbom)
        parsed_sbom = await asyncio.to_thread(verify_and_parse, content, sbom.digest) if content else None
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
        domain = self._columns.get_value("domain", row)
        return [self.resolve_component(domain, installed) for installed in self._columns.get_value("installed", row)]

    def resolve_component(self, domain: str, installed_component: InstalledComponent) -> RunningComponent:
        """Resolves an installed component to its release and SBOM, as seen from `domain`."""
        release = self._releases.get(domain, installed_component)
        document = self._release_documents.get(release.sbom) if release.sbom else None
        return RunningComponent(installed_component.component, release, document)

    @listens_to(Topic.AUTHORITY_CHANGES, "artifacts/")
    def _on_commit(self, applied: AppliedCommit) -> None:
        self._queue.add_all(applied.select_resources("artifacts/", ARTIFACT, EXISTENCE))
        if applied.authority_changed:
            self._requeue_domains(self._releases.invalidate_all())

    def _on_rows(self, rows: Rows, change: NodeChange) -> None:
        if NodeChange.RECORDS in change and self._pending_nodes.add_changed(rows):
            self.nodes.revision += 1  # A deleted node is not indexed again, but changes results too.
            self._queue.scan(self._pending_nodes.pop_groups)

    def _requeue_domains(self, domains: set[str]) -> None:
        if domains:
            self._pending_nodes.add_domains(domains)
            self._queue.scan(self._pending_nodes.pop_groups)

    async def _process(self, key: _Work) -> bool:
        """Processes a work queue key. Returns False if a document is still missing and the key should be retried."""
        if isinstance(key, DeclaredSbom):
            return await self._read_release(key)
        if isinstance(key, NodeGroup):
            return await self._index_group(key)
        if isinstance(key, str):
            await self._index_pending()
            return not self._pending_claims
        self._requeue_domains(self._releases.invalidate(key.domain, key.subject))
        return True

    async def _index_group(self, group: NodeGroup) -> bool:
        """Records the host and release SBOMs of a group, and queues any that are not indexed yet.

        Returns False if the read model is too far behind to tell the group's host SBOM.
        """
        domain, host_sbom, document = group.domain, None, None
        if group.blobs_hash and len(rows := group.find_remaining_rows(self._columns)):
            inventories = read_shared_inventories(self._replica.state, self._columns, domain, rows, group.blobs_hash)
            if not inventories:
                return False
            if (host_sbom := find_sbom_claim(inventories[0].body())) is not None:
                document = await self._lookup_document(ContentClaim(domain, host_sbom.digest))
        rows, host_observations = group.find_remaining_rows(self._columns), []
        if host_sbom is not None:
            claim = (domain, host_sbom.reference)
            if document is not None:
                host_observations.append(SbomObservation(host_sbom.digest, document))
            elif claim in self._pending_claims or len(self._pending_claims) < MAX_WAITING:
                self._pending_claims.setdefault(claim, set()).add(group.blobs_hash)
                self._queue.add(HOST_SBOMS_KEY)
        installed = self._columns.column("installed", rows)
        subgroups = [
            (subgroup, self._columns.get_value("installed", subgroup[0])) for subgroup in split_rows(rows, installed)
        ]
        async for subgroup, components in iter_in_slices(subgroups):
            # Record both kinds of SBOM without a pause, because a node with only its host SBOM would look unaffected.
            if host_sbom is None:
                self.nodes.put_host(subgroup, NO_SBOM, 0)
            else:
                observed_ms = self._columns.column("inventory_ms", subgroup)
                self.nodes.put_host(subgroup, _document_number(document), observed_ms)
            observations = self._index_releases(domain, subgroup, components)
            await self.lineage.observe(domain, subgroup, observations + host_observations)
        return True

    def _index_releases(
        self, domain: str, rows: Rows, components: Iterable[InstalledComponent]
    ) -> list[SbomObservation]:
        """Records the SBOMs of the nodes' components, queues missing SBOMs, and returns the indexed SBOMs."""
        running_components = [self.resolve_component(domain, component) for component in components]
        self.nodes.put_releases(rows, (entry.number for entry in running_components))
        observations = []
        for component, (_, artifact, version, sbom), document in running_components:
            if sbom is not None and document is not None:
                observations.append(SbomObservation(sbom.digest, document, 0, component, artifact, version))
            elif sbom is not None:
                if sbom not in self._waiting_releases:
                    self._queue.add(sbom)
                self._waiting_releases.setdefault(sbom, set()).add(domain)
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
            if await self._blobs.missing_for_owners(ContentClaim(domain, chunk) for chunk in reference.chunks):
                return None
            return await self._blobs.assemble(reference.chunks, MAX_SBOM_BYTES)
        except BlobStoreError, OSError:
            return b""

    def _mark_invalid(self, claim: _Claim) -> None:
        """Marks the waiting nodes' SBOM as invalid because its chunks do not match the digest.

        The digest is not recorded as invalid, because the genuine document may be valid.
        """
        self.nodes.put_host(self._pop_waiting_rows(claim), INVALID, 0)

    def _pop_waiting_rows(self, claim: _Claim) -> Rows:
        """Stops waiting for a host SBOM, and returns the rows of the nodes that reference it."""
        rows = np.flatnonzero(self._columns.in_domains({claim[0]}))
        hashes = list(self._pending_claims.pop(claim, ()))
        return rows[np.isin(self._columns.column("blobs_hash", rows), hashes)]

    async def _index_batch(self, batch: dict[_Claim, Sbom | str]) -> None:
        """Adds parsed host SBOMs to the index, and requeues the nodes that were waiting for them."""
        content_claims = {claim: ContentClaim(claim[0], claim[1].digest) for claim in batch}
        await self._blobs.owners.reported.add(content_claims.values())
        documents = [(content_claims[claim].digest, parsed_sbom) for claim, parsed_sbom in batch.items()]
        entries = await self._add(documents)
        for claim, content_claim in content_claims.items():
            if content_claim.digest in entries:
                self._cache_document(content_claim, entries[content_claim.digest])
                self._pending_nodes.add(self._pop_waiting_rows(claim))
                self._queue.scan(self._pending_nodes.pop_groups)

    async def _add(self, documents: list[tuple[str, Sbom | str]]) -> dict[str, IndexedSbom]:
        added_documents = await asyncio.to_thread(self.store.add, documents)
        if len(added_documents) < len({digest for digest, _ in documents}):
            _log.error("SBOM index is full", extra={"path": str(self._path)})
        return added_documents


def _document_number(document: IndexedSbom | None) -> int:
    if document is None:
        return NOT_READ
    return INVALID if document.reason else document.number
