"""Imports one volume of a bundle. The whole volume is checked before any payload or event of it takes effect.

A volume is read twice. The file may change in between, so the second read verifies everything against the signed hashes
again. The journal checks every run, as it does for a sync session. An import that is interrupted ends between two
proposals, and knows how far it came.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import grpc
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.errors.exceptions import ServiceError
from controller.replica.blobs import BlobStore, BlobStoreError
from controller.replica.journal import CommitResult
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from controller.scheduling.tasks import open_in_thread, run_uninterrupted
from controller.sync.bundle.authentication import open_bundle
from controller.sync.bundle.ledger import Ledger
from controller.sync.bundle.own_streams import (
    OwnStreams,
    drop_rejected_versions,
    full_bundle_required,
    repair_from_child,
)
from controller.sync.bundle.peers import BundlePeer, link_with, peer_of
from controller.sync.content.stored_sboms import lacking_chunks, store_chunk
from controller.sync.log_search import search_log
from federation.errors import InvalidWrite
from federation.events.clock import hlc_to_ms
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.rules.root_succession import RootChainMismatch
from federation.sync.bundle_forks import ChildVersions
from federation.sync.bundles import BundleChecker, RunStatus, SecondPass, held_positions
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.writes.proposal import Proposal
from federation.writes.receipt import Receipt
from souverix.formats.bundle.errors import BundleRefused, Reason
from souverix.formats.bundle.reader import BundleReader
from souverix.internal.v1 import bundle_pb2, event_pb2, feeds_pb2
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import Piece, Pieces
from souverix.payloads.transfers import Payloads
from souverix.v1 import controller_pb2, payload_pb2

#: Number of proposals in progress at once: the next ones are verified while the log writes the last one.
MAX_PROPOSALS_IN_FLIGHT = 4

#: Maximum size in bytes of the events in one proposal: a quarter of a commit, so that other writes fit in too.
PROPOSED_BYTES = 256 * 1024

#: Maximum number of gaps reported for one volume. The operator needs an earlier volume, not a list of a thousand
#: streams.
MAX_MISSING = 100


_REFUSED = {
    RunStatus.ROLLBACK: (
        "BUNDLE_CHAIN_CONTRADICTED",
        "holds other events than this controller under the same numbers; one of the two logs was set back. Nothing "
        "was imported; export a bundle for the restored controller with --full and import it there, then carry a new "
        "one back",
    ),
    RunStatus.FORGED: (
        "BUNDLE_SEAL_INVALID",
        "holds events that their origin did not seal. Nothing was imported; the exporter's log is damaged, or the "
        "exporter is not to be trusted",
    ),
    RunStatus.OUT_OF_SCOPE: (
        "BUNDLE_OUT_OF_SCOPE",
        "holds events of a domain above its exporter. Nothing was imported",
    ),
}


_ROOT_CHAIN_ERRORS = {
    RootChainMismatch.FOREIGN: (
        "BUNDLE_ROOT_CHAIN_FOREIGN",
        "names roots of signatures among which the one of trust.root_public_key is not, or another genesis. It is of "
        "another federation, or of whoever stole an earlier root key",
    ),
    RootChainMismatch.FORKED: (
        "BUNDLE_ROOT_CHAIN_FORKED",
        "names another root after one that both sides know than is known here. One of the two was signed by a stolen "
        "root key; find out which before any further exchange",
    ),
    RootChainMismatch.NEEDED_HERE: (
        "BUNDLE_ROOT_CHAIN_NEEDED",
        "begins with a genesis that trust.root_public_key did not sign itself, and its chain of roots leads from there "
        "to that key. Take the chain out with souverixctl bundle inspect --root-chain FILE, name that file in "
        "trust.root_chain, start this controller again, and import the bundle then",
    ),
}


class _RunResult(NamedTuple):
    """What became of a run, and how many of its events were new."""

    receipt: Receipt
    new_events: int


_Proposed = asyncio.Task[CommitResult[list[_RunResult]]]
_Contents = Iterator[bundle_pb2.Content]


class Importer:
    """One import in progress.

    `phase`, `done` and `total` show its progress, in bytes of the volume. `imported` is the result; None until the
    whole volume is checked. `private_key` is this controller's key for encrypted bundles; None if it has none.
    """

    def __init__(
        self,
        replica: Replica,
        blobs: BlobStore,
        payloads: Payloads,
        ledger: Ledger,
        private_key: X25519PrivateKey | None,
        now_ms: int,
    ) -> None:
        self.phase = controller_pb2.IMPORT_PHASE_VERIFYING
        self.done = 0
        self.total = 0
        self.imported: controller_pb2.ImportResult | None = None
        #: After the import: the digests of the parent's packs of advisories that end in this volume.
        self.feed_packs: list[str] = []
        self._wanted_feeds: feeds_pb2.WantedFeeds | None = None
        #: The versions of streams that the exporter, a child, must give up.
        self._rejected: dict[StreamId, bundle_pb2.RejectedVersion] = {}
        self._replica = replica
        self._blobs = blobs
        self._payloads = payloads
        self._ledger = ledger
        self._private_key = private_key
        self._now_ms = now_ms

    async def run(self, path: Path, *, check_only: bool) -> controller_pb2.ImportResult:
        """Checks a volume and imports it; with `check_only`, only checks it.

        Raises `BundleRefused`, `ServiceError`, `NotFound`, `JournalError`, `LogError`, `PayloadError`, `OSError`.
        """
        self.total = (await asyncio.to_thread(path.stat)).st_size
        with await open_in_thread(path, "rb") as file:
            reader = await open_bundle(file, self._replica.state, self._replica.config.parent)
            manifest = reader.manifest
            peer = self._check_manifest(manifest)
            scope = link_with(self._replica.config, self._replica.state, peer.controller)
            self._check_roots(manifest)
            own_streams = versions = None
            if peer.is_parent and not check_only:
                own_streams = OwnStreams(self._replica, peer.controller)
                await own_streams.check_positions(manifest.held)
                # A replaced key may be stolen, and must not be able to remove its own succession.
                if not self._replica.state.keys.has_ended(peer.controller, reader.key_id):
                    await drop_rejected_versions(self._replica, manifest)
            elif not check_only:
                versions = ChildVersions(scope, self._replica.incarnation)
                earlier = self._ledger.rejected_versions(peer.controller)
                await search_log(self._replica, versions.begin(manifest.held, earlier))
            checker = BundleChecker(scope)
            result = self.imported = await self._verify(
                reader, peer, checker, own_streams, versions
            )
            if check_only or result.outcome == controller_pb2.IMPORT_OUTCOME_GAP:
                return result
            if peer.is_parent:
                owners = (
                    ContentClaim(each.domain, each.digest) for each in manifest.payload_owners
                )
                await self._blobs.owners.uploaded.add(owners)
            if result.outcome == controller_pb2.IMPORT_OUTCOME_VALID:
                self.phase, self.done = controller_pb2.IMPORT_PHASE_APPLYING, 0
                result.outcome = controller_pb2.IMPORT_OUTCOME_INTERRUPTED
                await self._payloads.make_room(result.payloads)
                contents = reader.contents(self._private_key)
                for part in manifest.payloads:
                    await self._store_payload(reader, contents, part)
                await self._apply(reader, contents, scope, checker.second_pass(), result)
                result.outcome = controller_pb2.IMPORT_OUTCOME_APPLIED
                del result.payloads[:]
                result.payloads.extend(await self._payloads_of(manifest))
        if peer.is_parent:
            ended = {p.digest for p in manifest.payloads if p.offset + p.length == p.size_bytes}
            self.feed_packs = [each for each in manifest.feed_packs if each in ended]
        await run_uninterrupted(self._acknowledge(manifest, result))
        return result

    def _check_manifest(self, manifest: bundle_pb2.Manifest) -> BundlePeer:
        """Checks that the volume is for this controller, of one of its peers, and valid. Returns the peer."""
        controller = self._replica.config.controller
        if manifest.audience != controller.id:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_WRONG_AUDIENCE",
                f"the bundle was made for {manifest.audience[:63]!r}; this is {controller.id}",
            )
        peer = peer_of(self._replica.config, self._replica.state, manifest.exporter)
        if peer.domain and manifest.exporter_domain != peer.domain:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_WRONG_EXPORTER",
                f"{peer.controller} exported it for domain {manifest.exporter_domain[:63]!r} and serves "
                f"{peer.domain!r}",
            )
        expire_ms = manifest.expire_time.ToMilliseconds()
        now_ms = self._known_time_ms(manifest)
        if expire_ms <= now_ms:
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                "BUNDLE_EXPIRED",
                f"the bundle expired at {manifest.expire_time.ToJsonString()}; ask {peer.controller} "
                "for a new one, which will hold all of it again",
            )
        return peer

    def _check_roots(self, manifest: bundle_pb2.Manifest) -> None:
        """Checks that both sides use the same chain of root keys. Successions that are missing here are not taken from
        the manifest: they are facts, and arrive among the events.
        """
        difference = self._replica.state.keys.roots.difference(manifest.root_chain)
        if difference is not None:
            reason, message = _ROOT_CHAIN_ERRORS[difference]
            raise ServiceError(
                grpc.StatusCode.FAILED_PRECONDITION,
                reason,
                f"the bundle of {manifest.exporter} {message}. Nothing was imported",
            )

    def _known_time_ms(self, manifest: bundle_pb2.Manifest) -> int:
        """Returns a lower bound of the current time, so that a clock reset to 1970 cannot revive an expired bundle."""
        own_domain = self._replica.config.controller.domain
        state = self._replica.state
        stamps = [
            state.term_start_stamps.get(d, 0) for d in state.authority.path_of(own_domain) or ()
        ]
        return max(self._now_ms, self._ledger.known_ms(manifest), hlc_to_ms(max(stamps, default=0)))

    async def _verify(
        self,
        reader: BundleReader,
        peer: BundlePeer,
        checker: BundleChecker,
        own_streams: OwnStreams | None,
        versions: ChildVersions | None,
    ) -> controller_pb2.ImportResult:
        """Reads the whole volume and compares it with the log. Applies none of its events."""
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
            sboms = [
                ContentClaim(chunk.domain, chunk.digest) for chunk in content.values if chunk.sbom
            ]
            has_new_sbom = has_new_sbom or bool(sboms and await lacking_chunks(self._blobs, sboms))
            if content.HasField("wanted_feeds"):
                self._wanted_feeds = content.wanted_feeds
            for run in content.runs:
                status = _classify(checker, run)
                if (
                    own_streams is not None
                    and own_streams.covers(run)
                    and status is not RunStatus.DECLINED
                ):
                    await own_streams.take(run)
                    status = RunStatus.APPLIED if status is RunStatus.ROLLBACK else status
                if versions is not None:
                    await search_log(self._replica, versions.take(run))
                    if status is RunStatus.ROLLBACK and versions.covers(
                        stream_from_message(run.stream)
                    ):
                        continue
                if status in _REFUSED:
                    reason, message = _REFUSED[status]
                    stream = f"{run.stream.domain}/{run.stream.controller}"
                    raise ServiceError(
                        grpc.StatusCode.FAILED_PRECONDITION,
                        reason,
                        f"the bundle of {peer.controller} {message} ({stream}, events {run.first_sequence} to "
                        f"{run.seal.sequence})",
                    )
            self.done = reader.read_bytes
        if own_streams is not None:
            await own_streams.repair()
        if versions is not None:
            await repair_from_child(self._replica, versions, peer.controller)
            if versions.needs_full_bundle and manifest.volume == manifest.volumes:
                raise full_bundle_required(peer.controller)
            self._rejected = versions.rejected
        gaps = (gap for gap in checker.missing.values() if gap.stream not in self._rejected)
        for gap in islice(gaps, MAX_MISSING):
            result.missing.add(
                stream=stream_to_message(gap.stream),
                first_sequence=gap.first_sequence,
                last_sequence=gap.last_sequence,
            )
        result.payloads.extend(await self._payloads_of(manifest))
        result.feed_packs.extend(manifest.feed_packs)
        parts = [*zip(manifest.payloads, result.payloads, strict=True)]
        if result.missing or any(payload.stored_bytes < part.offset for part, payload in parts):
            result.outcome = controller_pb2.IMPORT_OUTCOME_GAP
        elif (
            checker.new_events
            or checker.shows_clash
            or has_new_sbom
            or any(payload.stored_bytes < part.offset + part.length for part, payload in parts)
        ):
            result.outcome = controller_pb2.IMPORT_OUTCOME_VALID
        events = sum(segment.events for segment in manifest.segments)
        result.events_repeated = events - checker.new_events - checker.declined_events
        return result

    async def _payloads_of(self, manifest: bundle_pb2.Manifest) -> list[payload_pb2.Payload]:
        """Returns the local state of each payload in a volume."""
        payloads = []
        for part in manifest.payloads:
            payload = await self._payloads.stat(part.digest)
            payload.size_bytes = part.size_bytes
            payloads.append(payload)
        return payloads

    async def _store_payload(
        self, reader: BundleReader, contents: _Contents, part: bundle_pb2.PayloadPart
    ) -> None:
        """Stores one part of a payload: permanently, unless it is a pack. It is verified when its last part arrives."""
        is_pack = part.digest in reader.manifest.feed_packs
        take = self._payloads.cache if is_pack else self._payloads.take
        async with aclosing(self._pieces(reader, contents, part)) as pieces:
            try:
                await take(part.digest, partial(_skip_bytes, pieces))
            except PayloadUnavailable:
                payload = await self._payloads.stat(part.digest)
                if not part.offset + part.length <= payload.stored_bytes < part.size_bytes:
                    raise
                # The next volume continues it.
            async for _ in pieces:
                pass  # What was here already.

    async def _pieces(
        self, reader: BundleReader, contents: _Contents, part: bundle_pb2.PayloadPart
    ) -> Pieces:
        position = part.offset
        while position < part.offset + part.length:
            content = await asyncio.to_thread(next, contents)
            self.done = reader.read_bytes
            yield Piece(position, content.payload, part.size_bytes)
            position += len(content.payload)

    async def _apply(
        self,
        reader: BundleReader,
        contents: _Contents,
        scope: LinkScope,
        second_pass: SecondPass,
        result: controller_pb2.ImportResult,
    ) -> None:
        """Writes the events to the log in order, with a few proposals in progress at once."""
        in_flight: deque[_Proposed] = deque()
        try:
            while (content := await asyncio.to_thread(next, contents, None)) is not None:
                await self._store_blobs(content, scope)
                wanted = (
                    r for r in content.runs if stream_from_message(r.stream) not in self._rejected
                )
                for runs in _batches(wanted, self._awaits_key):
                    limit = 1 if self._awaits_key(runs[0]) else MAX_PROPOSALS_IN_FLIGHT
                    while len(in_flight) >= limit:
                        await self._settle_first(in_flight, result)
                    propose = self._propose(scope, second_pass, runs)
                    in_flight.append(asyncio.create_task(propose))
                    # Let the task start now, so that the proposals reach the journal in this order.
                    await asyncio.sleep(0)
                self.done = reader.read_bytes
            while in_flight:
                await self._settle_first(in_flight, result)
        finally:
            # The journal writes what it has received, even if nobody waits for the result.
            await run_uninterrupted(_settle(in_flight, result))

    def _awaits_key(self, run: event_pb2.Run) -> bool:
        """Tells whether this controller wrote a run with a key that its log has lost.

        Such a run is accepted only after the earlier runs, which introduce the key, are committed.
        """
        state, writer = self._replica.state, run.stream.controller
        return writer == state.controller and not state.keys.knows(writer, run.seal.key_id)

    async def _propose(
        self, scope: LinkScope, second_pass: SecondPass, runs: Sequence[event_pb2.Run]
    ) -> CommitResult[list[_RunResult]]:
        """Submits runs in the same way as a sync session. Leaves out those that the log already holds."""
        state = self._replica.state
        verified = []
        for run in runs:
            received = max(state.received(stream_from_message(run.stream)), run.first_sequence - 1)
            if run.seal.sequence > received or not scope.may_hold(run.stream.domain):
                verified.append((run, second_pass.verify_run(run), run.seal.sequence - received))

        def receive(proposal: Proposal) -> list[_RunResult]:
            return [
                _RunResult(receive_on_link(proposal, scope, run, verification), new_events)
                for run, verification, new_events in verified
            ]

        return await self._replica.journal().submit(receive)

    async def _settle_first(
        self, in_flight: deque[_Proposed], result: controller_pb2.ImportResult
    ) -> None:
        """Waits for the oldest proposal in progress and counts its result. Raises the proposal's error, or
        `ServiceError` if an earlier event was refused.
        """
        # Do not await the task itself: a cancellation would also cancel the task, and its outcome would be unknown.
        await asyncio.wait({in_flight[0]})
        results = in_flight.popleft().result().value
        _count(results, result)
        refused = (Receipt.GAP, Receipt.NO_SPACE, Receipt.KEY_AWAITED)
        if any(each.receipt in refused for each in results):
            raise ServiceError(
                grpc.StatusCode.ABORTED,
                "BUNDLE_INTERRUPTED",
                "an event before the next one was refused; the events imported so far remain. Look at the "
                "unapplied batches, and import the volume again when they are dealt with",
            )

    async def _store_blobs(self, content: bundle_pb2.Content, scope: LinkScope) -> None:
        """Stores blobs before the events that name them, except those of declined domains."""
        for chunk in content.values:
            domain = chunk.domain
            if not scope.may_hold(domain):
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
                    f"failed to store a blob of the bundle: {error}",
                ) from error
        await self._blobs.additions.copied()

    async def _acknowledge(
        self, manifest: bundle_pb2.Manifest, result: controller_pb2.ImportResult
    ) -> None:
        """Records what the exporter and the levels above it hold."""
        state, durability = self._replica.state, self._replica.durability
        positions = held_positions(manifest.held, state)
        positions |= {stream: each.last_sequence for stream, each in self._rejected.items()}
        own_positions = {
            s: n for s, n in positions.items() if s.origin.controller == state.controller
        }
        result.events_acknowledged = sum(own_positions.values())
        await durability.advance(manifest.exporter_domain, positions)
        for level in manifest.acknowledged_upstream:
            await durability.advance(level.durable_at, held_positions(level.positions, state))
        await asyncio.to_thread(
            self._ledger.imported,
            manifest,
            positions,
            self._now_ms,
            self._wanted_feeds,
            self._rejected.values(),
        )


async def _settle(in_flight: Iterable[_Proposed], result: controller_pb2.ImportResult) -> None:
    """Waits until no proposal is in progress. Failed proposals have applied nothing."""
    for task in in_flight:
        await asyncio.wait({task})
        if task.exception() is None:
            _count(task.result().value, result)


def _count(results: Iterable[_RunResult], result: controller_pb2.ImportResult) -> None:
    for receipt, new_events in results:
        if receipt is Receipt.TAKEN:
            result.events_applied += new_events
        elif receipt is Receipt.REPEATED:
            result.events_repeated += new_events
        elif receipt is Receipt.QUARANTINED:
            result.rejected_batches += 1


async def _skip_bytes(pieces: Pieces, digest: str, stored_bytes: int) -> Pieces:
    """Yields pieces of a payload without its first `stored_bytes` bytes (`souverix.payloads.download.Source`)."""
    async for piece in pieces:
        yield piece._replace(data=piece.data[max(0, stored_bytes - piece.offset) :])


def _classify(checker: BundleChecker, run: event_pb2.Run) -> RunStatus:
    try:
        return checker.classify(run)
    except InvalidWrite as error:
        raise BundleRefused(Reason.MALFORMED, str(error)) from error


def _batches(
    runs: Iterable[event_pb2.Run], starts_batch: Callable[[event_pb2.Run], bool]
) -> Iterator[list[event_pb2.Run]]:
    """Groups consecutive runs that are proposed together."""
    batch: list[event_pb2.Run] = []
    size = 0
    for run in runs:
        run_bytes = run.ByteSize()
        if batch and (size + run_bytes > PROPOSED_BYTES or starts_batch(run)):
            yield batch
            batch, size = [], 0
        batch.append(run)
        size += run_bytes
    if batch:
        yield batch
