"""Transfers blob chunks over sync sessions, separately from the events that reference them.

A chunk is requested when an event that references it arrives, and the event is not acknowledged until the chunk is
stored (`federation/sync/acknowledgement.py`). Each new session also requests any chunks that are missing from
the current inventories. If the parent requests a chunk that a child has not delivered yet, the response is deferred
until the chunk arrives.

Every transfer is scoped to one domain, which must own the chunk. Referencing another domain's chunk in an event
therefore never grants access to it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby, islice
from operator import attrgetter

from google.protobuf.message import DecodeError

from controller.content.blobs import BlobStore, BlobStoreError, chunk_digests
from controller.content.owners import ContentClaim
from controller.errors.exceptions import DataRestricted
from controller.readmodel.blob_groups import BlobGroup, iter_blob_groups, read_inventories
from controller.replica.children import get_child_controllers
from controller.replica.replica import Replica
from controller.scheduling.turns import Turns
from controller.sync.child_budgets import ChildBudgets
from controller.sync.driver import SessionDriver, monotonic_ms
from federation.errors import InvalidWrite
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.state.data_policy import BLOBS, restricting_domain
from federation.sync.child_limits import DataCategory
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.tasks import restart_on_failure, spawn
from souverix.v1 import observation_pb2

_log = logging.getLogger(__name__)

#: Maximum number of outstanding chunk requests per peer. The responses use at most 16 MiB of the peer's memory.
MAX_IN_FLIGHT = 64

#: Maximum number of queued chunk requests per peer. A healthy peer's store cannot contain more chunks than this.
MAX_QUEUED = 65_536

#: Maximum number of deferred requests from the parent. It matches the queue limit for requests to children.
MAX_DEFERRED = 65_536

#: Delay before requesting a chunk again after it could not be stored. Every retry transfers the whole chunk.
RETRY_S = 5.0

#: Number of inventories that a new session's scan reads in one turn.
INVENTORIES_PER_TURN = 64

#: The scans of all sessions share these turns, because every child reconnects at once after a leader election.
SCAN_TURNS_PER_ITERATION = 2


@dataclass(slots=True)
class _ChunkRequests:
    """The chunk requests of one session. `queued` is a dictionary that serves as an ordered set."""

    in_flight: set[ContentClaim] = field(default_factory=set)
    queued: dict[ContentClaim, None] = field(default_factory=dict)
    #: All chunks that this peer may still deliver, whether they are being looked up, queued or in flight.
    expected: set[ContentClaim] = field(default_factory=set)
    #: True once the events from earlier sessions have been scanned for missing chunks.
    is_scanned: bool = False
    #: True while requests are paused because the peer has reached its rate limit.
    is_throttled: bool = False


class BlobExchange:
    """Exchanges blob chunks over all of a replica's sync sessions."""

    def __init__(
        self,
        replica: Replica,
        blobs: BlobStore,
        budgets: ChildBudgets,
        audit_denial: Callable[[SessionDriver, str, DataRestricted], Awaitable[None]],
    ) -> None:
        self._replica = replica
        self._blobs = blobs
        self._budgets = budgets
        self._audit_denial = audit_denial
        self._requests: dict[SessionDriver, _ChunkRequests] = {}
        self._waiters: dict[ContentClaim, set[SessionDriver]] = {}
        self._scan_turns = Turns(SCAN_TURNS_PER_ITERATION)

    def on_session_started(self, driver: SessionDriver) -> None:
        """Registers a new session, and requests any chunks that are missing for previously received events."""
        self._requests[driver] = _ChunkRequests()
        # Retry on failure, because a blob store error must not close the session that also carries events.
        driver.start_task(restart_on_failure(lambda: self._scan_inventories(driver)))

    def on_session_closed(self, driver: SessionDriver) -> None:
        """Unregisters a session. Chunks that are still missing are requested in the next session."""
        self._requests.pop(driver, None)
        for claim in list(self._waiters):
            self._remove_waiter(driver, claim)

    def on_batches_received(self, driver: SessionDriver, batches: Iterable[event_pb2.EventBatch]) -> None:
        """Defers the acknowledgement of incoming events until the chunks that they reference are stored."""
        chunks_by_event: dict[tuple[StreamId, int], list[ContentClaim]] = {}
        for batch in batches:
            domain = batch.stream.domain
            if batch.stream.lane == int(Lane.TELEMETRY) and not (
                self._is_restricted(domain) or self._is_out_of_scope(driver, domain)
            ):
                chunks_by_event.update(get_referenced_chunks(batch))
        requests = self._requests.get(driver)
        if not chunks_by_event or requests is None:
            return
        for (stream, sequence), chunks in chunks_by_event.items():
            driver.session.delay_ack(stream, sequence, chunks)
            requests.expected.update(chunks)
        all_chunks = [chunk for event_chunks in chunks_by_event.values() for chunk in event_chunks]
        driver.start_task(restart_on_failure(lambda: self._request_missing(driver, requests, all_chunks)))

    def on_chunk_request(self, driver: SessionDriver, request: sync_pb2.WantChunks) -> None:
        """Handles a chunk request from a peer."""
        claims = [ContentClaim(request.domain, digest) for digest in request.digests[:MAX_IN_FLIGHT]]
        spawn(self._serve_chunks(driver, request.domain, claims), on_failure=driver.abort)

    def on_chunk(self, driver: SessionDriver, chunk: sync_pb2.Chunk) -> None:
        """Handles a chunk response, which contains either the data or a notice that the chunk is missing."""
        requests = self._requests.get(driver)
        if requests is not None and ContentClaim(chunk.domain, chunk.digest) in requests.in_flight:
            spawn(self._receive_chunk(driver, requests, chunk), on_failure=driver.abort)

    async def _scan_inventories(self, driver: SessionDriver) -> None:
        """Requests the chunks that the child's node inventories reference but that are not stored locally."""
        state, requests = self._replica.state, self._requests[driver]
        peer_domain = driver.session.peer_domain
        domains = state.authority.list_subtree(peer_domain) if driver.is_child else ()
        for domain in domains:
            if self._is_restricted(domain):
                continue
            groups = iter_blob_groups(state, self._replica.nodes, domain, include_deleted=True)
            async for batch in self._scan_turns.iter_batches(groups, INVENTORIES_PER_TURN):
                await self._scan_groups(driver, requests, domain, batch)
        await self._blobs.additions.wait_until_replicated()
        requests.is_scanned = True
        driver.on_chunk_scan_complete()
        if self._waiters and self._are_all_children_scanned():
            for claim in [awaited for awaited in self._waiters if not self._is_expected(awaited)]:
                self._notify_waiters(sync_pb2.Chunk(**claim._asdict(), missing=True))

    async def _scan_groups(
        self, driver: SessionDriver, requests: _ChunkRequests, domain: str, groups: list[BlobGroup]
    ) -> None:
        """Requests the groups' missing chunks. Only the nodes that wait for one are read, to find their events."""
        chunks_by_group = [
            [chunk for write in group.inventories for chunk in _get_inventory_chunks(domain, write.body())]
            for group in groups
        ]
        missing = await self._blobs.missing_for_owners(chain.from_iterable(chunks_by_group))
        if not missing:
            return
        missing_set = set(missing)
        waiting_subjects = chain.from_iterable(
            group.subjects
            for group, chunks in zip(groups, chunks_by_group, strict=True)
            if not missing_set.isdisjoint(chunks)
        )
        read = partial(read_inventories, self._replica.state, domain)
        async for subjects in self._scan_turns.iter_batches(waiting_subjects, INVENTORIES_PER_TURN):
            for write in chain.from_iterable(map(read, subjects)):
                stream = StreamId(domain, write.origin, Lane.TELEMETRY)
                awaited = missing_set.intersection(_get_inventory_chunks(domain, write.body()))
                driver.session.delay_ack(stream, write.sequence, awaited)
        requests.expected.update(missing)
        self._request(driver, requests, missing)

    async def _request_missing(
        self, driver: SessionDriver, requests: _ChunkRequests, chunks: Sequence[ContentClaim]
    ) -> None:
        missing = await self._blobs.missing_for_owners(chunks)
        await self._blobs.additions.wait_until_replicated()
        for claim in set(chunks).difference(missing):
            requests.expected.discard(claim)
            driver.on_chunk_resolved(claim)
        self._request(driver, requests, missing)

    def _request(self, driver: SessionDriver, requests: _ChunkRequests, chunks: Iterable[ContentClaim] = ()) -> None:
        """Queues `chunks`, and sends as many queued requests as the in-flight and rate limits allow."""
        for claim in chunks:
            if claim not in requests.in_flight and len(requests.queued) < MAX_QUEUED:
                requests.queued[claim] = None
        if requests.is_throttled or not requests.queued:
            return
        if driver in self._requests and driver.is_child and self._is_rate_limited(driver):
            requests.is_throttled = True
            spawn(self._request_later(driver, requests), on_failure=driver.abort)
            return
        batch = list(islice(requests.queued, MAX_IN_FLIGHT - len(requests.in_flight)))
        for claim in batch:
            del requests.queued[claim]
        requests.in_flight.update(batch)
        if driver in self._requests:
            for domain, domain_chunks in groupby(batch, attrgetter("domain")):
                request = sync_pb2.WantChunks(domain=domain, digests=[chunk.digest for chunk in domain_chunks])
                driver.send(sync_pb2.Frame(want_chunks=request))

    def _is_rate_limited(self, driver: SessionDriver) -> bool:
        throttles = self._budgets.for_child(driver.session.peer).throttles(monotonic_ms())
        return any(throttle.data is DataCategory.BLOBS for throttle in throttles)

    async def _request_later(self, driver: SessionDriver, requests: _ChunkRequests) -> None:
        await asyncio.sleep(RETRY_S)
        requests.is_throttled = False
        self._request(driver, requests)

    async def _receive_chunk(self, driver: SessionDriver, requests: _ChunkRequests, chunk: sync_pb2.Chunk) -> None:
        claim = ContentClaim(chunk.domain, chunk.digest)
        is_stored = await self._store(driver, chunk)
        requests.in_flight.discard(claim)
        self._request(driver, requests)
        if not is_stored and not chunk.missing:
            await asyncio.sleep(RETRY_S)
            self._request(driver, requests, [claim])
            return
        for session_driver, session_requests in self._requests.items():
            if claim in session_requests.expected:
                session_driver.on_chunk_resolved(claim)
        requests.expected.discard(claim)
        if is_stored or not self._may_still_arrive(claim):
            self._notify_waiters(chunk)

    async def _store(self, driver: SessionDriver, chunk: sync_pb2.Chunk) -> bool:
        """Stores and replicates a received chunk. Returns False if it was withheld, missing or could not be stored."""
        log_fields = {"digest": chunk.digest, "peer": driver.session.peer}
        if chunk.restricted_by:
            _log.info("blob withheld by a data policy", extra={**log_fields, "domain": chunk.restricted_by})
            return False
        if chunk.missing:
            _log.warning("blob not found on peer", extra=log_fields)
            return False
        if driver.is_child:
            self._budgets.for_child(driver.session.peer).charge(DataCategory.BLOBS, 0, len(chunk.data))
        try:
            await self._blobs.put(chunk.digest, chunk.data, chunk.domain)
        except BlobStoreError as error:
            _log.warning("failed to store a blob chunk", extra={**log_fields, "error": str(error)})
            return False
        await self._blobs.additions.wait_until_replicated()
        return True

    async def _serve_chunks(self, driver: SessionDriver, domain: str, chunks: Sequence[ContentClaim]) -> None:
        """Sends the requested chunks. A parent's request is deferred if a child may still deliver the chunk."""
        if chunks and (restricted_by := self._restricting_domain(driver, domain)):
            await self._deny_request(driver, chunks, restricted_by)
            return
        is_out_of_scope = self._is_out_of_scope(driver, domain)
        for claim in chunks:
            # Register the waiter before reading the store, so that a chunk that arrives in between is not missed.
            is_deferred = not driver.is_child and self._add_waiter(driver, claim)
            chunk = sync_pb2.Chunk(**claim._asdict(), missing=True)
            if not is_out_of_scope:
                with contextlib.suppress(BlobStoreError, OSError):
                    chunk.data, chunk.missing = await self._blobs.get_owned(claim), False
            if not is_deferred or (not chunk.missing and self._remove_waiter(driver, claim)):
                driver.send(sync_pb2.Frame(chunk=chunk))

    def _is_out_of_scope(self, driver: SessionDriver, domain: str) -> bool:
        """Returns whether the peer is a child and `domain` is known to be outside its subtree and ancestors."""
        is_known = self._replica.state.authority.get_path(domain) is not None
        return driver.is_child and is_known and not driver.session.is_shared(domain)

    def _restricting_domain(self, driver: SessionDriver, domain: str) -> str:
        """Returns the domain whose data policy withholds a domain's blobs from the parent, or an empty string."""
        if driver.is_child:
            return ""
        state, peer_domain = self._replica.state, driver.session.peer_domain
        own_domain = self._replica.config.controller.domain
        return restricting_domain(state, BLOBS, own_domain, peer_domain) or restricting_domain(
            state, BLOBS, domain, peer_domain
        )

    def _is_restricted(self, domain: str) -> bool:
        """Returns whether a data policy withholds a domain's blobs from this controller."""
        own_domain = self._replica.config.controller.domain
        return bool(restricting_domain(self._replica.state, BLOBS, domain, own_domain))

    async def _deny_request(self, driver: SessionDriver, chunks: Sequence[ContentClaim], restricted_by: str) -> None:
        """Rejects and audits a request for chunks that a data policy withholds from the parent."""
        for claim in chunks:
            response = sync_pb2.Chunk(**claim._asdict(), missing=True, restricted_by=restricted_by)
            driver.send(sync_pb2.Frame(chunk=response))
        detail = (
            f"denied a request for {len(chunks)} chunks: blobs are restricted to {restricted_by} by its data policy"
        )
        await self._audit_denial(driver, "WantChunks", DataRestricted(detail, domain=restricted_by))

    def _add_waiter(self, driver: SessionDriver, claim: ContentClaim) -> bool:
        """Defers the parent's request for a chunk. Returns False if the chunk cannot arrive or the limit is reached."""
        has_capacity = claim in self._waiters or len(self._waiters) < MAX_DEFERRED
        if driver not in self._requests or not has_capacity or not self._may_still_arrive(claim):
            return False
        self._waiters.setdefault(claim, set()).add(driver)
        return True

    def _remove_waiter(self, driver: SessionDriver, claim: ContentClaim) -> bool:
        """Removes a deferred request for a chunk. Returns False if there was none."""
        waiters = self._waiters.get(claim, set())
        if driver not in waiters:
            return False
        waiters.discard(driver)
        if not waiters:
            del self._waiters[claim]
        return True

    def _notify_waiters(self, chunk: sync_pb2.Chunk) -> None:
        claim = ContentClaim(chunk.domain, chunk.digest)
        for waiter in self._waiters.pop(claim, ()):
            if restricted_by := self._restricting_domain(waiter, chunk.domain):
                spawn(self._deny_request(waiter, [claim], restricted_by), on_failure=waiter.abort)
            else:
                waiter.send(sync_pb2.Frame(chunk=chunk))

    def _may_still_arrive(self, claim: ContentClaim) -> bool:
        """Returns whether a child may still deliver a chunk, now or after it has reconnected."""
        return self._is_expected(claim) or not self._are_all_children_scanned()

    def _is_expected(self, claim: ContentClaim) -> bool:
        return any(claim in requests.expected for requests in self._requests.values())

    def _are_all_children_scanned(self) -> bool:
        scanned_peers = {driver.session.peer for driver, requests in self._requests.items() if requests.is_scanned}
        return scanned_peers.issuperset(get_child_controllers(self._replica.config, self._replica.state))


def get_referenced_chunks(batch: event_pb2.EventBatch) -> dict[tuple[StreamId, int], list[ContentClaim]]:
    """Returns the chunks that each event in `batch` references, keyed by (stream, sequence number).

    The result is empty for a malformed batch, which is dealt with later when the batch is validated.
    """
    chunks_by_event = {}
    try:
        stream = stream_from_message(batch.stream)
        for sequence, raw in enumerate(batch.events, batch.first_sequence):
            event = event_pb2.Event.FromString(raw)
            if event.HasField("inventory") and event.inventory.blobs:
                chunks_by_event[stream, sequence] = _get_inventory_chunks(stream.domain, event.inventory)
    except DecodeError, InvalidWrite:
        return {}
    return chunks_by_event


def _get_inventory_chunks(domain: str, inventory: observation_pb2.Inventory) -> list[ContentClaim]:
    """Returns the chunks that an inventory references, skipping invalid digests."""
    claims = (ContentClaim(domain, digest) for blob in inventory.blobs for digest in chunk_digests(blob))
    return [claim for claim in claims if claim.is_valid]
