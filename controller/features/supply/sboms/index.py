"""Keeps the SBOM index of a running replica: which node has which SBOMs, and what each SBOM contains.

A node's inventory names the SBOM of its host. The digests that it measures lead to releases, and so to their SBOMs. A
document that is not in the index is read once from the blobs, in a worker thread. Until its chunks have arrived, its
nodes count as not read. The indexed documents are kept across restarts. A document that others have sent counts for a
node only once the domain of the node, or of the release, has it too. Which node has which documents is read again from
the state at each start.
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
from controller.features.supply.sboms.lineage import Lineage, Observed
from controller.features.supply.sboms.releases import ReleaseSbom, ReleaseSboms
from controller.features.supply.sboms.sbom import (
    MAX_SBOM_BYTES,
    Reference,
    Sbom,
    SbomClaim,
    read_named,
    sbom_claim_in,
)
from controller.features.supply.sboms.store import Document, SbomStore
from controller.fleet.facts import find_node_home, subject_domains
from controller.fleet.node_flags import HAS_BLOBS, may_have_flags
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

#: Stands for the document of a release whose chunks do not match its digest.
_MISMATCH: Final = Document(INVALID, "SBOM_MISMATCH", 0, 0)


class Running(NamedTuple):
    """A component of a node."""

    #: Its name, or the node's id if it has none.
    component: str
    release: ReleaseSbom
    #: None: the release has no SBOM, or it is not read yet.
    document: Document | None

    @property
    def number(self) -> int:
        """The number of its document, or the value in its place."""
        if self.release.sbom is None:
            return NO_SBOM if self.release.is_measured else NOT_MEASURED
        return _number_of(self.document)


class LiveSboms:
    """The SBOM index of one replica. `run` must be running, and `lineage.run` while the replica is leader."""

    def __init__(
        self, replica: Replica, blobs: BlobStore, exchange: SbomExchange, path: Path
    ) -> None:
        self.nodes = NodeDocuments(replica.nodes.columns)
        self.lineage = Lineage(replica, self._requeue_all)
        self._replica = replica
        self._blobs = blobs
        self._exchange = exchange
        self._releases = ReleaseSboms(replica.state)
        self._path = path
        self._opened: SbomStore | None = None
        self._opening = threading.Lock()
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        #: Nodes to check, `DOCUMENTS` to read missing documents of hosts, SBOMs of releases to read, and artifacts that
        #: have changed.
        self._queue: WorkQueue[str | DeclaredSbom | Key] = WorkQueue(type(self).__name__, errors)
        self._documents: OrderedDict[ContentClaim, Document] = OrderedDict()
        #: Missing documents, and the nodes that have them.
        self._waiting: dict[_Claim, set[str]] = {}
        self._release_documents: OrderedDict[DeclaredSbom, Document] = OrderedDict()
        #: Missing SBOMs of releases, and the domains whose nodes have them.
        self._waiting_releases: dict[DeclaredSbom, set[str]] = {}
        #: By row, the code of the column "installed" when the node was checked.
        self._checked = np.zeros(0, np.int32)
        #: Domains whose nodes with components must be checked again.
        self._stale_domains: set[str] = set()

    @property
    def store(self) -> SbomStore:
        """The indexed documents. The store is opened at the first access."""
        with self._opening:
            if self._opened is None:
                self._opened = SbomStore(self._path)
            return self._opened

    @property
    def added_count(self) -> int:
        """How many documents were added to the store since it was opened. Does not block."""
        return self._opened.added_count if self._opened is not None else 0

    def close(self) -> None:
        """Closes the index."""
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    async def run(self) -> None:
        """Checks all nodes, then follows the log, until cancelled."""
        await self._replica.replayed()
        self._requeue_all()
        replica = self._replica
        try:
            with replica.changes.listen(self._on_commit), replica.nodes.listen(self._on_rows):
                while True:
                    for key in self._queue.due():
                        with self._queue.attempt(key):
                            self._queue.done(key, None if await self._process(key) else RETRY_S)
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

    async def release_document(self, sbom: DeclaredSbom) -> Sbom | None:
        """Returns the contents of a release's SBOM, or None if it is not stored here, or is invalid."""
        content = await self._exchange.read(sbom)
        parsed = await asyncio.to_thread(read_named, content, sbom.digest) if content else None
        return parsed if isinstance(parsed, Sbom) else None

    async def release_number(self, sbom: DeclaredSbom) -> int:
        """Returns the number of a release's SBOM in the index, or the value in its place. No node has to run it.

        Asks peers for a document that is not here, but does not wait for them. Raises `OSError`.
        """
        document = self._release_documents.get(sbom)
        if document is None and (content := await self._exchange.read(sbom)) is not None:
            document = await self._index_release(sbom, content)
        return _number_of(document)

    async def fetch_releases(self, sboms: Iterable[DeclaredSbom]) -> None:
        """Indexes the SBOMs of releases, and waits a little for those that peers must send. Raises `OSError`."""
        missing = [each for each in sboms if each not in self._release_documents]
        for sbom in await self._exchange.stored_soon(missing):
            await self.release_number(sbom)

    def running_on(self, row: int) -> list[Running]:
        """Returns the components of the node in a row."""
        domain = self._value_of("domain", row)
        return [self.running(domain, each) for each in self._value_of("installed", row)]

    def running(self, domain: str, installed: InstalledComponent) -> Running:
        """Returns a component of the nodes of a domain."""
        release = self._releases.of(domain, installed)
        document = self._release_documents.get(release.sbom) if release.sbom else None
        return Running(installed.component, release, document)

    def claim_of(self, subject: str) -> tuple[str, SbomClaim | None]:
        """Returns the domain of a node, and the SBOM that its inventory names."""
        state = self._replica.state
        if not any(
            may_have_flags(state, domain, subject, HAS_BLOBS)
            for domain in subject_domains(state, subject)
        ):
            return "", None
        facts = StateScan(state)
        home = find_node_home(facts, subject)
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

    def _on_commit(self, applied: AppliedCommit) -> None:
        keys = applied.of(INVENTORY, PLACEMENT, EXISTENCE)
        self._queue.add_all(subject for _, subject, _ in keys if subject.startswith("nodes/"))
        artifacts = applied.of(ARTIFACT, EXISTENCE)
        self._queue.add_all(key for key in artifacts if key.subject.startswith("artifacts/"))
        if applied.authority_changed:
            self._requeue_domains(self._releases.forget_all())

    def _on_rows(self, rows: npt.NDArray[np.int64], change: NodeChange) -> None:
        """Requeues the nodes on which something else is installed. Most reports change nothing of that."""
        columns = self._replica.nodes.columns
        if NodeChange.FACTS in change:
            changed = rows[self._checked_codes()[rows] != columns.column("installed", rows)]
            self._queue.add_all(columns.subjects(changed))

    def _checked_codes(self) -> npt.NDArray[np.int32]:
        rows = len(self._replica.nodes.columns)
        if rows > len(self._checked):
            self._checked = np.pad(
                self._checked, (0, int(rows * (1 + GROWTH_FRACTION)) - len(self._checked))
            )
        return self._checked

    def _requeue_domains(self, domains: set[str]) -> None:
        if domains:
            self._stale_domains |= domains
            self._queue.scan(self._stale_subjects)

    def _stale_subjects(self) -> Iterator[str]:
        columns = self._replica.nodes.columns
        domains, self._stale_domains = self._stale_domains, set()
        is_stale = columns.in_domains(domains) & (columns.column("installed") != 0)
        return columns.subjects(np.flatnonzero(is_stale))

    def _value_of(self, column: str, row: int) -> Any:
        columns = self._replica.nodes.columns
        return columns.values[column].values[columns.column(column).item(row)]

    def _row_of(self, subject: str) -> int | None:
        row = self._replica.nodes.columns.ids.row_of(subject.partition("/")[2])
        return row if row is not None else self._replica.nodes.read_now(subject)

    async def _process(self, key: str | DeclaredSbom | Key) -> bool:
        """Processes a key of the queue. Returns False if something is still missing."""
        if isinstance(key, DeclaredSbom):
            return await self._read_release(key)
        if not isinstance(key, str):
            self._requeue_domains(self._releases.forget(key.domain, key.subject))
        elif key == DOCUMENTS:
            await self._read_some()
            return not self._waiting
        else:
            await self._index_node(key)
        return True

    async def _index_node(self, subject: str) -> None:
        domain, named = self.claim_of(subject)
        document = (
            await self._indexed(ContentClaim(domain, named.digest)) if named is not None else None
        )
        row = self._row_of(subject)
        if row is None:
            return
        if self._replica.nodes.is_touched(subject) and self._value_of("installed", row):
            self._replica.nodes.read_now(
                subject
            )  # It may have moved to a domain with other releases.
        observed = self._index_releases(row)
        if named is None:
            self.nodes.put_host(row, NO_SBOM, 0)
        else:
            self.nodes.put_host(row, _number_of(document), named.observed_ms)
            claim = (domain, named.reference)
            if document is not None:
                observed.append(Observed(named.digest, document, named.observed_ms))
            elif claim in self._waiting or len(self._waiting) < MAX_WAITING:
                self._waiting.setdefault(claim, set()).add(subject)
                self._queue.add(DOCUMENTS)
        self.lineage.observe(subject, observed)

    def _index_releases(self, row: int) -> list[Observed]:
        """Stores the documents of a row's components, and returns those that are read."""
        self._checked_codes()[row] = self._replica.nodes.columns.column("installed")[row]
        running, observed = self.running_on(row), []
        self.nodes.put_releases(row, (each.number for each in running))
        for component, (_, artifact, version, sbom), document in running:
            if sbom is not None and document is not None:
                observed.append(Observed(sbom.digest, document, 0, component, artifact, version))
            elif sbom is not None:
                if sbom not in self._waiting_releases:
                    self._queue.add(sbom)
                self._waiting_releases.setdefault(sbom, set()).add(self._value_of("domain", row))
        return observed

    async def _read_release(self, sbom: DeclaredSbom) -> bool:
        """Reads the SBOM of a release. Returns False while it is missing, and an artifact names it."""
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

    async def _index_release(self, sbom: DeclaredSbom, content: bytes) -> Document | None:
        """Returns the entry of a release's SBOM, which may be new. None: the index is full."""
        document: Document | None = _MISMATCH
        if content:
            document = (await asyncio.to_thread(self.store.lookup, [sbom.digest])).get(sbom.digest)
        if document is None:
            parsed = await asyncio.to_thread(read_named, content, sbom.digest)
            added = await self._add([(sbom.digest, parsed or _MISMATCH.reason)])
            if (document := added.get(sbom.digest)) is None:
                return None
        self._release_documents[sbom] = document
        if len(self._release_documents) > DOCUMENT_CACHE_SIZE:
            self._release_documents.popitem(last=False)
        return document

    async def _indexed(self, owned: ContentClaim) -> Document | None:
        """Returns a document of the index, or None if it is not there, or the domain has not sent it."""
        if owned not in self._documents and not await self._blobs.owners.reported.unproven([owned]):
            entries = await asyncio.to_thread(self.store.lookup, {owned.digest})
            if owned.digest in entries:
                self._remember(owned, entries[owned.digest])
        return self._documents.get(owned)

    def _remember(self, owned: ContentClaim, document: Document) -> None:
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
                ContentClaim(domain, chunk) for chunk in reference.chunks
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
                self.nodes.put_host(row, INVALID, 0)

    async def _index(self, batch: dict[_Claim, Sbom | str]) -> None:
        proven = {claim: ContentClaim(claim[0], claim[1].digest) for claim in batch}
        await self._blobs.owners.reported.add(proven.values())
        documents = [(proven[claim].digest, parsed) for claim, parsed in batch.items()]
        added = await self._add(documents)
        for claim, owned in proven.items():
            if owned.digest in added:
                self._remember(owned, added[owned.digest])
                self._queue.add_all(self._waiting.pop(claim, ()))

    async def _add(self, documents: list[tuple[str, Sbom | str]]) -> dict[str, Document]:
        added = await asyncio.to_thread(self.store.add, documents)
        if len(added) < len({digest for digest, _ in documents}):
            _log.error("SBOM index is full", extra={"path": str(self._path)})
        return added


def _number_of(document: Document | None) -> int:
    if document is None:
        return NOT_READ
    return INVALID if document.reason else document.number
