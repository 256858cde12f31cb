"""Exports a bundle as one or more volumes. `federation/sync/bundles.py` selects the events."""

import asyncio
import shutil
import tempfile
import uuid
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from controller.content.blobs import BlobStore, BlobStoreError
from controller.content.owners import ContentClaim
from controller.fleet.revisions.history import PolicyHistory, histories_on_path
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.bundle.payloads import PayloadSelection
from controller.sync.bundle.peers import AUDITOR_PEER, BundlePeer
from controller.sync.bundle.resources import ExportedResources
from controller.sync.bundle.sboms import SbomSelection
from controller.sync.content.blobs import get_referenced_chunks
from controller.sync.link_scope import get_link_scope
from controller.sync.log_search import search_log
from federation.events.chain import Signer
from federation.events.codec import stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.events.incarnations import without_placeholder
from federation.rules.key_proofs import KeyName, collect_endorsements
from federation.state.backlog_holds import holds_to_message
from federation.state.data_policy import BLOBS, restricting_domain
from federation.sync.backlog_holds import list_bundle_holds
from federation.sync.bundles import BundleSelection, stream_positions
from federation.sync.grants import read_grant
from federation.sync.state_diff import iter_listing
from federation.sync.verification import PeerVerification, get_section
from federation.writes.root_replacement import find_later_genesis
from souverix.formats.bundle.writer import BundleWriter
from souverix.internal.v1 import bundle_pb2, event_pb2, feeds_pb2, sync_pb2
from souverix.internal.v1.verification_pb2 import StateReport
from souverix.payloads.transfers import Payloads

#: Page size for log reads, the same as in a sync session.
READ_BYTES = 1024 * 1024

#: Maximum number of already stored payloads to list in a manifest (75 bytes each). The peer resends unlisted payloads.
MAX_LISTED_PAYLOADS = 10_000


@dataclass(frozen=True, slots=True)
class ExportOptions:
    """The parameters of an export. Times are in milliseconds since the epoch."""

    peer: BundlePeer
    create_ms: int
    expire_ms: int
    volume_bytes: int | None
    recipient_public_key: bytes | None
    #: The last sequence number that the recipient is known to have in each stream.
    peer_positions: Mapping[StreamId, int]
    payloads: PayloadSelection = field(default_factory=PayloadSelection)
    sboms: SbomSelection = field(default_factory=SbomSelection)
    #: None if the recipient is not the parent, or if this controller does not subscribe to advisory feeds.
    wanted_feeds: feeds_pb2.WantedFeeds | None = None
    #: The stream forks that the recipient (a child) must discard.
    rejected_versions: Sequence[bundle_pb2.RejectedVersion] = ()
    #: The state verdicts about the recipient. None for an audit export.
    verification: PeerVerification | None = None


class BundleExporter:
    """A bundle export in progress. Create it with `open_exporter`, which also cleans up its files.

    `events`, `events_total` and `payload_bytes` report the progress.
    """

    def __init__(
        self,
        replica: Replica,
        blobs: BlobStore,
        payloads: Payloads,
        signer: Signer,
        options: ExportOptions,
        directory: Path,
    ) -> None:
        self.payload_bytes = 0
        child_path = None if options.peer.is_parent else replica.state.authority.get_path(options.peer.domain)
        #: The resources that the events written so far change.
        self.resources = ExportedResources(ancestors=(child_path or ())[:-1])
        #: For a child: its policies as of the last exported event. They can change while the volumes are written.
        self.histories: list[PolicyHistory] = []
        self._replica = replica
        self._blobs = blobs
        self._payloads = payloads
        self._options = options
        self._directory = directory
        self.manifest = _new_manifest(replica, options, signer.key_id)
        self._writer = BundleWriter(
            directory, self.manifest, signer, options.volume_bytes, options.recipient_public_key
        )
        self._listed_blobs: set[ContentClaim] = set()
        scope = options.peer.scope
        self.events_total = sum(
            max(0, stream_state.received - options.peer_positions.get(stream, 0))
            for stream, stream_state in replica.state.streams.items()
            if scope.is_sent(stream)
        )

    @property
    def events(self) -> int:
        """Number of events written so far."""
        return self._writer.events

    async def run(self) -> list[Path]:
        """Writes all volumes and returns their files.

        Raises `LogError`, `OSError`, `PayloadError` and `InvalidBundle` (too large).
        """
        peer = self._options.peer
        if peer.is_parent:
            domain, parent = self.manifest.exporter_domain, self.manifest.audience
            search = read_grant(self._replica.state, domain, parent)
            self._writer.put_grant(await search_log(self._replica, search))
            digests = await self._payloads.list_complete()
            self.manifest.stored_payloads.extend(digests[:MAX_LISTED_PAYLOADS])
        elif peer is not AUDITOR_PEER:
            self._put_holds()  # The writer reserves space for the manifest in every volume.
        for payload in self._options.payloads.included:
            await self._put_payload(payload.digest)
        await self._put_sboms()
        selection = BundleSelection(
            self._replica.state, peer.scope.is_sent, self._options.peer_positions, peer.scope.needs_arrival_times
        )
        state_report = self._build_state_report()
        if not (peer.is_parent or peer is AUDITOR_PEER):
            self.histories = histories_on_path(self._replica.state, peer.domain)
            self._put_holds()  # More events may have arrived while the payloads were written.
        # Selected batches are compressed and written while the next part of the log is read.
        write_task = asyncio.create_task(self._write([]))
        try:
            while (read_request := selection.next_read()) is not None:
                commits = await self._replica.read_commits(
                    read_request.first_offset, READ_BYTES, control_only=read_request.control_only
                )
                selection.add_commits(read_request, commits)
                batches = list(selection.batches())
                await write_task
                write_task = asyncio.create_task(self._write(batches))
            await write_task
        finally:
            await cancel_and_wait(write_task)
        if state_report is not None:
            await self._put_state_report(state_report, selection.withheld)
        if (wanted_feeds := self._options.wanted_feeds) is not None and wanted_feeds.feeds:
            await asyncio.to_thread(self._writer.put_wanted_feeds, wanted_feeds)
        return await asyncio.to_thread(self._writer.finish)

    def _put_holds(self) -> None:
        scope = get_link_scope(self._replica.config, self._replica.state, self._options.peer.controller)
        holds = list_bundle_holds(scope, self._options.peer_positions)
        self.manifest.backlog_holds.CopyFrom(holds_to_message(holds))

    def _build_state_report(self) -> StateReport | None:
        options, replica = self._options, self._replica
        if options.verification is None:
            return None
        scope = get_link_scope(replica.config, replica.state, options.peer.controller)
        return options.verification.build_bundle_report(scope, options.create_ms)

    async def _put_state_report(self, report: StateReport, withheld: Iterable[StreamId]) -> None:
        """Adds the report, and lists the keys of its mismatched sections, because the recipient cannot ask for them.

        The recipient cannot reach the position of a section with a `withheld` stream, so that section is left out.
        """
        omitted = {(stream.domain, stream.lane) for stream in withheld}
        report = StateReport(
            known_aspects=report.known_aspects,
            digests=[digest for digest in report.digests if get_section(digest) not in omitted],
            verdicts=[verdict for verdict in report.verdicts if get_section(verdict) not in omitted],
        )
        await asyncio.to_thread(self._writer.put_state_report, report)
        for verdict in report.verdicts:
            if verdict.mismatch:
                for page in iter_listing(self._replica.state, get_section(verdict)):
                    await asyncio.to_thread(self._writer.put_state_listing, page)

    async def _put_payload(self, digest: str) -> None:
        async with aclosing(self._payloads.read(digest, 0)) as chunks:
            async for chunk in chunks:
                if chunk.data:
                    put = self._writer.put_payload
                    await asyncio.to_thread(put, digest, chunk.size_bytes, chunk.offset, chunk.data)
                    self.payload_bytes += len(chunk.data)

    async def _put_sboms(self) -> None:
        for sbom in self._options.sboms.included:
            # Skip corrupt chunks. The recipient will request the SBOM again.
            with suppress(BlobStoreError):
                for digest in dict.fromkeys(sbom.chunks):
                    data = await self._blobs.get(digest)
                    chunk = sync_pb2.Chunk(digest=digest, data=data, domain=sbom.domain, sbom=sbom.digest)
                    await asyncio.to_thread(self._writer.put_blob, chunk)

    async def _write(self, batches: Sequence[event_pb2.EventBatch]) -> None:
        await asyncio.to_thread(self._put_batches, batches)
        await self._put_blobs(batches)

    def _put_batches(self, batches: Iterable[event_pb2.EventBatch]) -> None:
        for batch in batches:
            self._writer.put_batch(batch)
            self.resources.add(batch)

    async def _put_blobs(self, batches: Iterable[event_pb2.EventBatch]) -> None:
        """Adds the blobs that `batches` reference, once per domain.

        Skips blobs that a data policy withholds from the recipient. Also skips blobs that are not stored locally for
        that domain, which the recipient requests later.
        """
        state, peer_domain = self._replica.state, self._options.peer.domain
        for batch in batches:
            if batch.stream.lane != int(Lane.TELEMETRY) or restricting_domain(
                state, BLOBS, batch.stream.domain, peer_domain
            ):
                continue
            for chunk_claim in (claim for chunks in get_referenced_chunks(batch).values() for claim in chunks):
                if chunk_claim in self._listed_blobs:
                    continue
                self._listed_blobs.add(chunk_claim)
                try:
                    data = await self._blobs.get_owned(chunk_claim)
                except BlobStoreError, OSError:
                    continue
                chunk = sync_pb2.Chunk(**chunk_claim._asdict(), data=data)
                await asyncio.to_thread(self._writer.put_blob, chunk)


@asynccontextmanager
async def open_exporter(
    replica: Replica, blobs: BlobStore, payloads: Payloads, signer: Signer, options: ExportOptions, directory: Path
) -> AsyncIterator[BundleExporter]:
    """Yields an exporter that writes to a temporary subdirectory of `directory`, which is deleted on exit."""
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    export_directory = Path(await asyncio.to_thread(tempfile.mkdtemp, prefix="export-", dir=directory))
    try:
        yield BundleExporter(replica, blobs, payloads, signer, options, export_directory)
    finally:
        await asyncio.to_thread(shutil.rmtree, export_directory, ignore_errors=True)


def _new_manifest(replica: Replica, options: ExportOptions, key_id: str) -> bundle_pb2.Manifest:
    state, scope = replica.state, options.peer.scope
    controller = replica.config.controller
    endorsements = collect_endorsements(state.keys, KeyName(controller.id, controller.domain, key_id))
    manifest = bundle_pb2.Manifest(
        set_id=uuid.uuid4().hex,
        exporter=controller.id,
        exporter_domain=controller.domain,
        audience=options.peer.controller,
        audience_domain=options.peer.domain,
        counter=state.next_offset,
        incarnation=without_placeholder(replica.incarnation),
        held=stream_positions(state, scope.is_accepted),
        key_endorsements=endorsements,
        genesis=find_later_genesis(state, endorsements[-1].signer_key_id if endorsements else key_id),
        rejected_versions=options.rejected_versions,
        root_chain=state.keys.roots.rotations,
        payload_owners=[bundle_pb2.PayloadOwner(**owner._asdict()) for owner in options.payloads.owners],
        images=options.payloads.images,
        feed_packs=options.payloads.feed_packs,
    )
    for image in manifest.images:
        image.ClearField("release")  # Manifests are not encrypted.
    for sbom in options.sboms.wanted:
        manifest.wanted_sboms.add(domain=sbom.domain, digest=sbom.digest)
    manifest.create_time.FromMilliseconds(options.create_ms)
    manifest.expire_time.FromMilliseconds(options.expire_ms)
    for domain, vector in sorted(replica.durability.vectors().items()):
        subtree_positions = {
            stream: sequence
            for stream, sequence in vector.items()
            if state.authority.is_within(stream.domain, options.peer.domain)
        }
        if subtree_positions:
            manifest.acknowledged_upstream.add(
                durable_at=domain,
                positions=[
                    sync_pb2.StreamPosition(stream=stream_to_message(stream_id), sequence=last_sequence)
                    for stream_id, last_sequence in sorted(subtree_positions.items())
                ],
            )
    return manifest
