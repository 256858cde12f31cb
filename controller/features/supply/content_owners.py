"""Assigns owners to content outside of uploads: after a node moves, and once after an upgrade."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Container, Iterator
from concurrent.futures import Future

from controller.fleet.facts import exists
from controller.fleet.twin.node_flags import HAS_BLOBS, may_be
from controller.replica.blobs import BlobStore, chunks_in
from controller.replica.owners import Owned, is_adopted, set_adopted
from controller.replica.replica import Replica
from federation.events.aspects import ARTIFACT, INVENTORY, NODE_SBOM
from federation.events.identifiers import Key
from federation.state.scan import Scan
from federation.state.state import Applied
from souverix.payloads.files import PayloadStore, on_disk
from souverix.v1 import artifact_pb2

_log = logging.getLogger(__name__)

#: Nodes whose inventories are read before other tasks may run.
NODES_PER_SLICE = 500


class ContentOwners:
    """The owners at one replica. Questions about them wait until `start` has returned."""

    def __init__(self, replica: Replica, blobs: BlobStore, payloads: PayloadStore) -> None:
        self._replica = replica
        self._state = replica.state
        self._blobs = blobs
        self._payloads = payloads
        self._owners = blobs.owners
        self._owners.complete.clear()
        self._listening = contextlib.ExitStack()

    async def start(self) -> None:
        """Follows moves from now on, and adopts content without owners once. The log must be replayed."""
        self._listening.enter_context(self._replica.changes.listen(self._on_commit))
        try:
            for directory, adopt in (
                (self._blobs.directory, self._adopt_blobs),
                (self._payloads.directory, self._adopt_payloads),
            ):
                if not await asyncio.to_thread(is_adopted, directory):
                    await adopt()
                    await asyncio.to_thread(set_adopted, directory, True)
        except OSError as error:
            _log.error(
                "failed to assign owners to stored content; free disk space and restart",
                extra={"error": str(error)},
            )
        finally:
            self._owners.complete.set()

    def _on_commit(self, applied: Applied) -> None:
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
                    owned = (Owned(former, d) for b in event.inventory.blobs for d in chunks_in(b))
                    self._owners.reported.share(owned, key.domain).add_done_callback(_log_failure)

    async def _adopt_payloads(self) -> None:
        """Gives stored payloads to the domains that declare them now, and uploaded ones to the own domain."""
        stored = frozenset(await on_disk(self._payloads.complete))
        own_domain = self._replica.config.controller.domain
        stored_payloads = [
            Owned(own_domain, digest) for digest in await on_disk(self._payloads.kept)
        ]
        declared = [Owned(d, spec.digest) for d, spec in self._artifacts() if spec.digest in stored]
        await self._owners.uploaded.add([*stored_payloads, *declared])

    async def _adopt_blobs(self) -> None:
        """Gives stored blobs to the domains whose artifacts and nodes name them now."""
        chunks = frozenset(await asyncio.to_thread(self._blobs.digests))
        await self._owners.uploaded.add(
            Owned(domain, spec.sbom.digest)
            for domain, spec in self._artifacts()
            if chunks.issuperset(chunks_in(spec.sbom))
        )
        nodes = list(self._state.subjects_everywhere("nodes")) if chunks else []
        reported = set[Owned]()
        for start in range(0, len(nodes), NODES_PER_SLICE):
            reported.update(self._reported(nodes[start : start + NODES_PER_SLICE], chunks))
            await asyncio.sleep(0)
        await self._owners.reported.add(reported)

    def _artifacts(self) -> Iterator[tuple[str, artifact_pb2.ArtifactSpec]]:
        for domain, subject in self._state.subjects_everywhere("artifacts"):
            spec = ARTIFACT.read(self._state, domain, subject)
            if spec is not None and exists(self._state, domain, subject):
                yield domain, spec

    def _reported(self, nodes: list[tuple[str, str]], chunks: Container[str]) -> Iterator[Owned]:
        scan = Scan(self._state)
        for domain, subject in nodes:
            if not may_be(self._state, domain, subject, HAS_BLOBS):
                continue
            for write in scan.siblings(Key(domain, subject, INVENTORY)):
                for blob in write.body().blobs:
                    stored = [digest for digest in chunks_in(blob) if digest in chunks]
                    complete = [blob.digest] if stored == chunks_in(blob) else []
                    yield from (Owned(domain, digest) for digest in (*stored, *complete))
            lineage = NODE_SBOM.read(scan, domain, subject)
            earlier = lineage.versions if lineage is not None else ()
            yield from (Owned(domain, each.digest) for each in earlier if each.digest in chunks)


def _log_failure(shared: Future[None]) -> None:
    if (error := shared.exception()) is not None:
        _log.warning("failed to reassign the blobs of a moved node", extra={"error": str(error)})
