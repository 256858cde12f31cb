"""Imports one volume of a bundle. The whole volume is verified before any of its payloads or events are applied.

The volume is read twice: once to verify it and once to apply it. The file could change in between, so the second pass
checks all data against the signed hashes again. The journal then validates each event batch as it does for a sync
session. An interrupted import stops between proposals and reports how many events it applied.

A dry run takes the same steps, but submits its proposals to a `DryRun`, and stores nothing.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import grpc
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.content.blobs import BlobStore, BlobStoreError
from controller.content.owners import ContentClaim
from controller.errors.exceptions import ServiceError
from controller.fleet.twin.progress import record_parent_bundle
from controller.replica.journal import CommitResult
from controller.replica.replica import Replica
from controller.scheduling.tasks import open_in_thread, run_uninterrupted
from controller.sync.bundle.authentication import open_bundle
from controller.sync.bundle.dry_run import DryRun
from controller.sync.bundle.ledger import BundleLedger
from controller.sync.bundle.own_streams import (
    detect_rollback,
    drop_rejected_forks,
    full_bundle_required_error,
    repair_forks,
    require_no_repair,
)
from controller.sync.bundle.peers import BundlePeer, get_bundle_peer
from controller.sync.content.stored_sboms import find_missing_chunks, store_chunk
from controller.sync.link_scope import get_link_scope
from controller.sync.log_search import search_log
from controller.sync.verification import StateVerifier
from federation.errors import InvalidWrite, SigningKeyNotActive
from federation.events.clock import hlc_to_ms
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.rules.root_key_rotation import RootChainMismatch
from federation.state.backlog_holds import BacklogHolds, holds_from_message
from federation.sync.bundle_forks import BundleForkDetector
from federation.sync.bundles import BatchStatus, BundleChecker, SecondPassVerifier, clamp_peer_positions
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.writes.backlog_holds import end_holds, start_holds
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult, is_stream_full
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.reader import BundleReader
from souverix.internal.v1 import bundle_pb2, event_pb2, feeds_pb2
from souverix.internal.v1.verification_pb2 import StateReport
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import PayloadChunk, PayloadChunks
from souverix.payloads.transfers import Payloads
from souverix.v1 import controller_pb2, payload_pb2

#: Number of pipelined proposals, so that verification overlaps with log writes.
MAX_PROPOSALS_IN_FLIGHT = 4

#: Maximum total event size per proposal. It is a quarter of a commit, which leaves space for other writes.
MAX_PROPOSAL_BYTES = 256 * 1024

#: Maximum number of gaps, and of missing volumes, to report per volume. The fix is always to import another volume, so
#: a longer list would not help.
MAX_REPORTED_GAPS = 100


_BATCH_ERRORS = {
    BatchStatus.ROLLBACK: (
        "BUNDLE_CHAIN_CONFLICT",
        (
            "contains events that conflict with local events with the same sequence numbers, so one "
            "of the two logs was rolled back. Nothing was imported. Export a bundle for the restored "
            "controller with --full, import it there, and then import a new bundle from that "
            "controller"
        ),
    ),
    BatchStatus.FORGED: (
        "BUNDLE_BATCH_SIGNATURE_INVALID",
        (
            "contains events without a valid signature from their origin. Nothing was imported; the "
            "exporter's log is corrupt, or the exporter is compromised"
        ),
    ),
    BatchStatus.OUT_OF_SCOPE: (
        "BUNDLE_OUT_OF_SCOPE",
        "contains events from a domain upstream of the exporter. Nothing was imported",
    ),
}


_ROOT_CHAIN_ERRORS = {
    RootChainMismatch.FOREIGN: (
        "BUNDLE_ROOT_CHAIN_FOREIGN",
        (
            "has a different genesis, or a root key chain that does not include trust.root_public_key. "
            "It belongs to another federation, or was signed with a stolen former root key"
        ),
    ),
    RootChainMismatch.FORKED: (
        "BUNDLE_ROOT_CHAIN_FORKED",
        (
            "has a root key chain that diverges from this controller's chain. One of the chains was "
            "signed with a stolen root key; determine which one before you exchange more bundles"
        ),
    ),
    RootChainMismatch.NEEDED_HERE: (
        "BUNDLE_ROOT_CHAIN_NEEDED",
        (
            "has a genesis that was signed by a predecessor of trust.root_public_key. Extract the root "
            "key chain with `souverixctl bundle inspect --root-chain FILE`, set trust.root_chain to that "
            "file, restart this controller, and import the bundle again"
        ),
    ),
}


class _BatchResult(NamedTuple):
    """The outcome for an event batch, and the number of new events in it."""

    stream: StreamId
    outcome: ReceiveResult
    new_events: int


_ProposalTask = asyncio.Task[CommitResult[list[_BatchResult]]]
_Contents = Iterator[bundle_pb2.Content]

BeforeApplying = Callable[[controller_pb2.ImportResult], Awaitable[None]]


class BundleImporter:
    """A bundle import in progress.

    `phase`, `bytes_processed` and `total_bytes` report the progress in bytes. `import_result` is the result, or None
    until the whole volume is verified. `private_key` decrypts encrypted bundles, and is None if this controller has no
    such key. With `dry_run`, the volume is imported into that object, and the replica does not change. `verifier`
    receives the exporter's state digests after a real import.
    """

    def __init__(
        self,
        replica: Replica,
        blobs: BlobStore,
        payloads: Payloads,
        ledger: BundleLedger,
        private_key: X25519PrivateKey | None,
        now_ms: int,
        dry_run: DryRun | None = None,
        verifier: StateVerifier | None = None,
    ) -> None:
        self.phase = controller_pb2.IMPORT_PHASE_VERIFYING
        self.bytes_processed = 0
        self.total_bytes = 0
        self.import_result: controller_pb2.ImportResult | None = None
        #: Digests of the parent's advisory packs that this volume completes. Set after the import.
        self.feed_packs: list[str] = []
        self._wanted_feeds: feeds_pb2.WantedFeeds | None = None
        #: The stream forks that the exporter (a child) must discard.
        self._rejected_forks: dict[StreamId, bundle_pb2.RejectedVersion] = {}
        self._resend_after: dict[StreamId, int] = {}
        self._skipped_streams: set[StreamId] = set()
        self._is_incomplete = False
        #: The returned streams whose signing key was unknown when the current pass reached them.
        self._streams_awaiting_keys: set[StreamId] = set()
        #: The streams whose remaining events stay with the exporter, because too many are unapplied here.
        self._full_streams: set[StreamId] = set()
        #: True if the current pass could not store some events of another stream.
        self._has_gap = False
        #: The holds that a parent has announced for the volume's events, starting with that of the bundle itself.
        self._holds: BacklogHolds = ()
        self._replica = replica
        self._blobs = blobs
        self._payloads = payloads
        self._ledger = ledger
        self._private_key = private_key
        self._now_ms = now_ms
        self._dry_run = dry_run
        self._verifier = verifier
        self._state_report: StateReport | None = None
        self._has_state_listings = False
        self._state = replica.state if dry_run is None else dry_run.state

    async def run(self, path: Path, before_applying: BeforeApplying | None = None) -> controller_pb2.ImportResult:
        """Verifies and imports a volume.

        `before_applying` is awaited once a volume from the parent is known to be valid and new, before any of it is
        stored. It may add to the result.

        Raises `InvalidBundle`, `ServiceError`, `NotFound`, `JournalError`, `LogError`, `PayloadError`, `OSError`.
        """
        self.total_bytes = (await asyncio.to_thread(path.stat)).st_size
        with await open_in_thread(path, "rb") as file:
            reader = await open_bundle(file, self._state, self._replica.config.parent)
            manifest = reader.manifest
            self._ledger.forget_revoked_imports(self._replica.state)
            peer = self._check_manifest(manifest, reader.key_id)
            scope = get_link_scope(self._replica.config, self._state, peer.controller)
            self._check_roots(manifest)
            if self._dry_run is not None:
                return await self._rehearse(self._dry_run, reader, peer, scope)
            verification = await self._verifier.load(peer.controller) if self._verifier else None
            fork_detector = BundleForkDetector(scope, self._replica.incarnation, verification)
            previously_rejected = self._ledger.rejected_versions(peer.controller)
            await search_log(self._replica, fork_detector.start(manifest.held, previously_rejected))
            await detect_rollback(self._replica, fork_detector, peer.controller)
            if peer.is_parent:
                await drop_rejected_forks(self._replica, manifest)
            checker = BundleChecker(scope)
            result = self.import_result = await self._verify(reader, peer, checker, fork_detector)
            if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP:
                await self._record_incomplete(peer)
                return result
            if peer.is_parent:
                owners = (ContentClaim(owner.domain, owner.digest) for owner in manifest.payload_owners)
                await self._blobs.owners.uploaded.add(owners)
                self._holds = _read_holds(manifest, awaits_volumes=bool(result.missing_volumes))
            if result.outcome == controller_pb2.IMPORT_OUTCOME_VALID:
                self.phase, self.bytes_processed = controller_pb2.IMPORT_PHASE_APPLYING, 0
                result.outcome = controller_pb2.IMPORT_OUTCOME_INTERRUPTED
                await self._payloads.ensure_space(result.payloads)
                if before_applying is not None and peer.is_parent:
                    await before_applying(result)
                contents = reader.contents(self._private_key)
                for part in manifest.payloads:
                    await self._store_payload(reader, contents, part)
                await self._apply(reader, contents, scope, checker, result)
                result.outcome = controller_pb2.IMPORT_OUTCOME_APPLIED
                del result.payloads[:]
                result.payloads.extend(await self._stat_payloads(manifest))
            await run_uninterrupted(self._acknowledge(manifest, reader.key_id, result))
            is_up_to_date = self._ledger.is_newest(manifest) and not result.missing_volumes
            if self._holds and self._state.backlog_holds and is_up_to_date:
                await run_uninterrupted(self._end_holds())
            if peer.is_parent and is_up_to_date:
                await self._record_bundle_time(manifest)
            await self._verify_state(reader)
        if peer.is_parent:
            completed_digests = {
                payload.digest for payload in manifest.payloads if payload.offset + payload.length == payload.size_bytes
            }
            self.feed_packs = [digest for digest in manifest.feed_packs if digest in completed_digests]
        return result

    async def _end_holds(self) -> None:
        """Ends the holds that a completely imported bundle has made obsolete."""
        own_hold, *inherited_holds = self._holds
        held_links = {hold.link for hold in inherited_holds}
        await self._replica.journal().submit(lambda proposal: end_holds(proposal, held_links, own_hold.start_hlc))

    async def _record_bundle_time(self, manifest: bundle_pb2.Manifest) -> None:
        draft = partial(record_parent_bundle, create_ms=manifest.create_time.ToMilliseconds())
        with suppress(SigningKeyNotActive):  # The bundle may predate a rebuilt controller's key, or revoke the key.
            await self._replica.journal().submit(draft)

    async def _record_incomplete(self, peer: BundlePeer, forked_streams: Iterable[StreamId] = ()) -> None:
        await asyncio.to_thread(
            self._ledger.record_incomplete_bundle, peer.controller, self._now_ms, set(forked_streams)
        )

    async def _verify_state(self, reader: BundleReader) -> None:
        """Compares the state with the exporter's, unless earlier volumes are missing or a newer bundle was imported."""
        manifest, verifier = reader.manifest, self._verifier
        first_missing = next(self._iter_missing_volumes(manifest), manifest.volume)
        if verifier is None or first_missing < manifest.volume or not self._ledger.is_newest(manifest):
            return
        if self._state_report is not None:
            await verifier.on_bundle_report(manifest, self._state_report)
        if self._has_state_listings:
            contents = reader.contents(self._private_key)
            while (content := await asyncio.to_thread(next, contents, None)) is not None:
                await verifier.on_bundle_listings(manifest, content.state_listings)

    async def _rehearse(
        self, dry_run: DryRun, reader: BundleReader, peer: BundlePeer, scope: LinkScope
    ) -> controller_pb2.ImportResult:
        """Verifies a volume, and applies its events to `dry_run`. It cannot repair a forked stream."""
        if peer.is_parent:
            await require_no_repair(self._replica, scope, reader.manifest)
        checker = BundleChecker(scope)
        result = await self._verify(reader, peer, checker, None)
        if result.outcome == controller_pb2.IMPORT_OUTCOME_GAP:
            return result
        if checker.new_events or checker.has_new_collision:
            self.bytes_processed = 0
            await self._apply(reader, reader.contents(self._private_key), scope, checker, result)
        dry_run.record_volume(reader.manifest, is_from_parent=peer.is_parent)
        return result

    def _check_manifest(self, manifest: bundle_pb2.Manifest, key_id: str) -> BundlePeer:
        """Checks the manifest's audience, exporter and expiry time. Returns the exporting peer."""
        controller = self._replica.config.controller
        if manifest.audience != controller.id:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_WRONG_AUDIENCE",
                f"the bundle was exported for {manifest.audience[:63]!r}, but this controller is {controller.id}",
            )
        peer = get_bundle_peer(self._replica.config, self._state, manifest.exporter)
        if peer.domain and manifest.exporter_domain != peer.domain:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_WRONG_EXPORTER",
                f"the bundle claims to come from domain {manifest.exporter_domain[:63]!r}, but its "
                f"exporter {peer.controller} serves {peer.domain!r}",
            )
        expire_ms = manifest.expire_time.ToMilliseconds()
        # A bundle with a newly granted key may revoke the host that supplied the lower bound.
        is_new_key = not self._state.keys.has_key(peer.controller, key_id)
        now_ms = self._now_ms if is_new_key else self._time_lower_bound_ms(manifest)
        if expire_ms <= now_ms:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_EXPIRED",
                f"the bundle expired at {manifest.expire_time.ToJsonString()}; export a new bundle "
                f"from {peer.controller}, which will include the same events again",
            )
        return peer

    def _check_roots(self, manifest: bundle_pb2.Manifest) -> None:
        """Checks that the exporter and this controller use the same root key chain.

        Root key rotations that are missing locally are not taken from the manifest, because they arrive as regular
        events.
        """
        mismatch = self._state.keys.roots.find_mismatch(manifest.root_chain)
        if mismatch is not None:
            reason, message = _ROOT_CHAIN_ERRORS[mismatch]
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                reason,
                f"the bundle from {manifest.exporter} {message}. Nothing was imported",
            )

    def _time_lower_bound_ms(self, manifest: bundle_pb2.Manifest) -> int:
        """Returns a lower bound of the current time, so that a clock reset to 1970 cannot revive an expired bundle."""
        own_domain = self._replica.config.controller.domain
        state = self._state
        timestamps = [
            state.term_start_timestamps.get(domain, 0) for domain in state.authority.get_path(own_domain) or ()
        ]
        return max(
            self._now_ms, self._ledger.get_latest_create_time_ms(manifest), hlc_to_ms(max(timestamps, default=0))
        )

    async def _verify(
        self, reader: BundleReader, peer: BundlePeer, checker: BundleChecker, fork_detector: BundleForkDetector | None
    ) -> controller_pb2.ImportResult:
        """Reads the whole volume and checks it against the log, without applying its events."""
        manifest = reader.manifest
        result = controller_pb2.ImportResult(
            outcome=controller_pb2.IMPORT_OUTCOME_ALREADY_APPLIED,
            exporter=manifest.exporter,
            set_id=manifest.set_id,
            volume=manifest.volume,
            volumes=manifest.volumes,
        )
        contents, has_new_sbom = reader.contents(self._private_key), False
        while (content := await asyncio.to_thread(next, contents, None)) is not None:
            sboms = [ContentClaim(chunk.domain, chunk.digest) for chunk in content.values if chunk.sbom]
            has_new_sbom = has_new_sbom or bool(sboms and await find_missing_chunks(self._blobs, sboms))
            if content.HasField("state_report"):
                self._state_report = content.state_report
            self._has_state_listings |= bool(content.state_listings)
            if content.HasField("wanted_feeds"):
                self._wanted_feeds = content.wanted_feeds
            for batch in content.batches:
                status = _classify(checker, batch)
                if fork_detector is not None:
                    await search_log(self._replica, fork_detector.add_batch(batch))
                    if status is BatchStatus.ROLLBACK:
                        # Repair first. If both logs were rolled back, each side would otherwise wait for the other.
                        fork_detector.record_mismatch(stream_from_message(batch.stream))
                        continue
                if status in _BATCH_ERRORS:
                    span = f", events {batch.first_sequence} to {batch.signature.sequence}"
                    raise _build_batch_error(status, peer, stream_from_message(batch.stream), span)
            self.bytes_processed = reader.read_bytes
        if fork_detector is not None:
            await repair_forks(self._replica, fork_detector, peer.controller)
            if fork_detector.needs_full_bundle and (peer.is_parent or manifest.volume == manifest.volumes):
                await self._record_incomplete(peer, fork_detector.unresolved)
                raise full_bundle_required_error(peer.controller)
            if unresolved := fork_detector.unresolved:
                await self._record_incomplete(peer, unresolved)
                raise _build_batch_error(BatchStatus.ROLLBACK, peer, unresolved[0])
            self._is_incomplete = fork_detector.is_incomplete
            self._resend_after = fork_detector.resend_after
            self._rejected_forks, self._skipped_streams = fork_detector.rejected, fork_detector.skipped
        gaps = (
            gap
            for gap in checker.missing.values()
            if gap.stream not in self._skipped_streams and not is_stream_full(self._state, gap.stream)
        )
        for gap in islice(gaps, MAX_REPORTED_GAPS):
            result.missing.add(
                stream=stream_to_message(gap.stream), first_sequence=gap.first_sequence, last_sequence=gap.last_sequence
            )
        result.payloads.extend(await self._stat_payloads(manifest))
        result.feed_packs.extend(manifest.feed_packs)
        result.missing_volumes.extend(islice(self._iter_missing_volumes(manifest), MAX_REPORTED_GAPS))
        parts = [*zip(manifest.payloads, result.payloads, strict=True)]
        if result.missing or any(payload.stored_bytes < part.offset for part, payload in parts):
            result.outcome = controller_pb2.IMPORT_OUTCOME_GAP
        elif (
            checker.new_events
            or checker.has_new_collision
            or has_new_sbom
            or any(payload.stored_bytes < part.offset + part.length for part, payload in parts)
        ):
            result.outcome = controller_pb2.IMPORT_OUTCOME_VALID
        events = sum(segment.events for segment in manifest.segments)
        unknown_events = checker.new_events + checker.events_after_gaps + checker.declined_events
        result.events_repeated = events - unknown_events
        return result

    def _iter_missing_volumes(self, manifest: bundle_pb2.Manifest) -> Iterator[int]:
        """Yields the numbers of the export's other volumes that have not been imported."""
        known_volumes = {manifest.volume, *self._ledger.imported_volumes(manifest)}
        if self._dry_run is not None:
            known_volumes |= self._dry_run.volumes[manifest.set_id]
        return (volume for volume in range(1, manifest.volumes + 1) if volume not in known_volumes)

    async def _stat_payloads(self, manifest: bundle_pb2.Manifest) -> list[payload_pb2.Payload]:
        """Returns the local state of each payload in a volume."""
        payloads = []
        for part in manifest.payloads:
            payload = await self._payloads.stat(part.digest)
            payload.size_bytes = part.size_bytes
            if self._dry_run is not None:
                earlier_bytes = self._dry_run.stored_bytes.get(part.digest, 0)
                payload.stored_bytes = max(payload.stored_bytes, earlier_bytes)
            payloads.append(payload)
        return payloads

    async def _store_payload(self, reader: BundleReader, contents: _Contents, part: bundle_pb2.PayloadPart) -> None:
        """Stores one part of a payload. The digest is verified when the last part arrives.

        Advisory packs are only cached. Other payloads are stored permanently.
        """
        is_pack = part.digest in reader.manifest.feed_packs
        store = self._payloads.cache if is_pack else self._payloads.store_upload
        async with aclosing(self._read_payload_chunks(reader, contents, part)) as chunks:
            try:
                await store(part.digest, partial(_skip_bytes, chunks))
            except PayloadUnavailable:
                payload = await self._payloads.stat(part.digest)
                if not part.offset + part.length <= payload.stored_bytes < part.size_bytes:
                    raise
                # The rest of the payload is in the next volume.
            async for _ in chunks:
                pass  # Skip the data that was already stored.

    async def _read_payload_chunks(
        self, reader: BundleReader, contents: _Contents, part: bundle_pb2.PayloadPart
    ) -> PayloadChunks:
        position = part.offset
        while position < part.offset + part.length:
            content = await asyncio.to_thread(next, contents)
            self.bytes_processed = reader.read_bytes
            yield PayloadChunk(position, content.payload, part.size_bytes)
            position += len(content.payload)

    async def _apply(
        self,
        reader: BundleReader,
        contents: _Contents,
        scope: LinkScope,
        checker: BundleChecker,
        result: controller_pb2.ImportResult,
    ) -> None:
        """Appends the volume's events to the log. Raises `ServiceError` if some of them cannot be appended.

        A restored or rebuilt controller accepts its own earlier events only after the grant of their key. That grant
        can come later in the exporter's log, so the volume is read again for as long as a pass brings new keys, or
        unblocks a full stream. A stream that cannot be appended does not hold back the others.
        """
        while True:
            self._streams_awaiting_keys.clear()
            self._full_streams.clear()
            key_count = self._count_upstream_keys(scope)
            await self._apply_once(reader, contents, scope, checker.second_pass(), result)
            if self._has_gap:
                raise _build_interrupted_error()
            if all(is_stream_full(self._state, stream) for stream in self._full_streams):
                if not self._streams_awaiting_keys:
                    result.rejected_batches += len(self._full_streams | scope.postponed_streams)
                    return
                if self._count_upstream_keys(scope) == key_count:
                    raise _build_interrupted_error()
            contents = reader.contents(self._private_key)

    def _count_upstream_keys(self, scope: LinkScope) -> int:
        """Counts the known keys of this controller and its ancestors, whose events a peer may return."""
        return sum(map(self._state.keys.count_keys, scope.get_upstream_writers()))

    async def _apply_once(
        self,
        reader: BundleReader,
        contents: _Contents,
        scope: LinkScope,
        second_pass: SecondPassVerifier,
        result: controller_pb2.ImportResult,
    ) -> None:
        """Appends the events to the log in order, pipelining several proposals."""
        in_flight: deque[_ProposalTask] = deque()
        try:
            while (content := await asyncio.to_thread(next, contents, None)) is not None:
                if self._dry_run is None:
                    await self._store_blobs(content, scope)
                accepted_batches = (
                    batch for batch in content.batches if stream_from_message(batch.stream) not in self._skipped_streams
                )
                for batches in _group_batches(accepted_batches, self._is_awaiting_key):
                    limit = 1 if self._is_awaiting_key(batches[0]) else MAX_PROPOSALS_IN_FLIGHT
                    while len(in_flight) >= limit:
                        await self._wait_for_oldest(in_flight, result)
                    propose = self._propose(scope, second_pass, batches)
                    in_flight.append(asyncio.create_task(propose))
                    # Let the task start now, so that the proposals reach the journal in this order.
                    await asyncio.sleep(0)
                self.bytes_processed = reader.read_bytes
            while in_flight:
                await self._wait_for_oldest(in_flight, result)
        finally:
            # The journal commits submitted proposals even after a cancellation, so count their results.
            await run_uninterrupted(_drain_proposals(in_flight, result))

    def _is_awaiting_key(self, batch: event_pb2.EventBatch) -> bool:
        """Returns whether `batch` is this controller's own, but its signing key is not in the local log yet.

        Such a batch is accepted only after the events that introduce the key have been committed.
        """
        state, writer = self._state, batch.stream.controller
        return writer == state.controller and not state.keys.has_key(writer, batch.signature.key_id)

    async def _propose(
        self, scope: LinkScope, second_pass: SecondPassVerifier, batches: Sequence[event_pb2.EventBatch]
    ) -> CommitResult[list[_BatchResult]]:
        """Submits event batches to the journal, skipping those that are already in the log."""
        state = self._state
        verified_batches = []
        for batch in batches:
            last_received = max(state.received(stream_from_message(batch.stream)), batch.first_sequence - 1)
            if batch.signature.sequence > last_received or not scope.is_unambiguous(batch.stream.domain):
                verified_batches.append(
                    (batch, second_pass.verify_batch(batch), batch.signature.sequence - last_received)
                )

        def receive(proposal: Proposal) -> list[_BatchResult]:
            results = [
                _BatchResult(
                    stream_from_message(batch.stream), receive_on_link(proposal, scope, batch, verification), new_events
                )
                for batch, verification, new_events in verified_batches
            ]
            start_holds(proposal, self._holds)
            return results

        return await (self._dry_run or self._replica.journal()).submit(receive)

    async def _wait_for_oldest(self, in_flight: deque[_ProposalTask], result: controller_pb2.ImportResult) -> None:
        """Waits for the oldest in-flight proposal and adds its counts to `result`.

        Raises the proposal's error.
        """
        # Do not await the task itself: a cancellation would also cancel the task, and its outcome would be unknown.
        await asyncio.wait({in_flight[0]})
        results = in_flight.popleft().result().value
        _add_counts(results, result)
        for stream, outcome, _ in results:
            if outcome is ReceiveResult.KEY_AWAITED:
                self._streams_awaiting_keys.add(stream)
            elif (
                outcome in (ReceiveResult.GAP, ReceiveResult.NO_SPACE)
                and stream not in self._streams_awaiting_keys
                and stream not in self._full_streams
            ):
                if is_stream_full(self._state, stream):
                    self._full_streams.add(stream)
                else:
                    self._has_gap = True

    async def _store_blobs(self, content: bundle_pb2.Content, scope: LinkScope) -> None:
        """Stores blobs ahead of the events that reference them. Skips domains that this controller does not accept."""
        for chunk in content.values:
            domain = chunk.domain
            if not scope.is_unambiguous(domain):
                continue
            try:
                if chunk.sbom:
                    await store_chunk(self._blobs, ContentClaim(domain, chunk.digest), chunk.data)
                else:
                    await self._blobs.put(chunk.digest, chunk.data, domain)
            except BlobStoreError as error:
                raise ServiceError(
                    grpc.StatusCode.FAILED_PRECONDITION,
                    "BUNDLE_BLOB_REJECTED",
                    f"failed to store a blob from the bundle: {error}",
                ) from error
        await self._blobs.additions.wait_until_replicated()

    async def _acknowledge(
        self, manifest: bundle_pb2.Manifest, key_id: str, result: controller_pb2.ImportResult
    ) -> None:
        """Records which events the exporter and its ancestors have acknowledged."""
        state, durability = self._state, self._replica.durability
        positions = clamp_peer_positions(manifest.held, state)
        positions |= self._resend_after
        own_positions = {
            stream_id: sequence
            for stream_id, sequence in positions.items()
            if stream_id.origin.controller == state.controller
        }
        result.events_acknowledged = sum(own_positions.values())
        await durability.advance(manifest.exporter_domain, positions)
        for upstream_ack in manifest.acknowledged_upstream:
            await durability.advance(upstream_ack.durable_at, clamp_peer_positions(upstream_ack.positions, state))
        await asyncio.to_thread(
            self._ledger.record_import,
            manifest,
            positions,
            self._now_ms,
            self._wanted_feeds,
            self._rejected_forks.values(),
            key_id,
        )
        if self._is_incomplete:
            await asyncio.to_thread(self._ledger.record_incomplete_bundle, manifest.exporter, self._now_ms)


def _read_holds(manifest: bundle_pb2.Manifest, *, awaits_volumes: bool) -> BacklogHolds:
    try:
        holds = holds_from_message(manifest.backlog_holds)
    except InvalidWrite as error:
        raise InvalidBundle(BundleErrorReason.MALFORMED, str(error)) from error
    return *(replace(hold, awaits_volumes=awaits_volumes) for hold in holds[:1]), *holds[1:]


def _build_batch_error(status: BatchStatus, peer: BundlePeer, stream: StreamId, details: str = "") -> ServiceError:
    reason, message = _BATCH_ERRORS[status]
    return ServiceError(
        grpc.StatusCode.FAILED_PRECONDITION,
        reason,
        f"the bundle from {peer.controller} {message} ({stream.domain}/{stream.origin.controller}{details})",
    )


def _build_interrupted_error() -> ServiceError:
    return ServiceError(
        grpc.StatusCode.ABORTED,
        "BUNDLE_INTERRUPTED",
        "the import stopped because some events depend on an event that could not be "
        "applied; the events imported so far are kept. Resolve the unapplied batches, then "
        "import the volume again",
    )


async def _drain_proposals(in_flight: Iterable[_ProposalTask], result: controller_pb2.ImportResult) -> None:
    """Waits for all in-flight proposals, and adds the counts of the successful ones to `result`."""
    for task in in_flight:
        await asyncio.wait({task})
        if task.exception() is None:
            _add_counts(task.result().value, result)


def _add_counts(results: Iterable[_BatchResult], result: controller_pb2.ImportResult) -> None:
    for _, outcome, new_events in results:
        if outcome is ReceiveResult.ACCEPTED:
            result.events_applied += new_events
        elif outcome is ReceiveResult.DUPLICATE:
            result.events_repeated += new_events
        elif outcome is ReceiveResult.QUARANTINED:
            result.rejected_batches += 1


async def _skip_bytes(chunks: PayloadChunks, digest: str, stored_bytes: int) -> PayloadChunks:
    """Yields a payload's chunks, skipping the first `stored_bytes` bytes so that a partial import can resume."""
    async for chunk in chunks:
        yield chunk._replace(data=chunk.data[max(0, stored_bytes - chunk.offset) :])


def _classify(checker: BundleChecker, batch: event_pb2.EventBatch) -> BatchStatus:
    try:
        return checker.classify(batch)
    except InvalidWrite as error:
        raise InvalidBundle(BundleErrorReason.MALFORMED, str(error)) from error


def _group_batches(
    batches: Iterable[event_pb2.EventBatch], starts_group: Callable[[event_pb2.EventBatch], bool]
) -> Iterator[list[event_pb2.EventBatch]]:
    """Splits consecutive batches into groups of one proposal each."""
    group: list[event_pb2.EventBatch] = []
    size_bytes = 0
    for batch in batches:
        batch_bytes = batch.ByteSize()
        if group and (size_bytes + batch_bytes > MAX_PROPOSAL_BYTES or starts_group(batch)):
            yield group
            group, size_bytes = [], 0
        group.append(batch)
        size_bytes += batch_bytes
    if group:
        yield group
