"""Transfers blobs, in chunks, beside the events that name them.

A chunk is requested when an event that names it arrives. When a session begins, missing chunks of the present
inventories are requested again. The event is acknowledged only when its chunks are here
(`federation/sync/pending_acknowledgements.py`). A parent may request a chunk that a child has not delivered yet. It
gets the answer when the chunk arrives.

A chunk is always requested and sent for one domain, and only if that domain owns it. So an event that names the chunk
of another domain gives no right to it, at any level.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from operator import attrgetter

from google.protobuf.message import DecodeError

from controller.errors.exceptions import DataRestricted
from controller.fleet.node_flags import HAS_BLOBS, may_have_flags
from controller.replica.blobs import BlobStore, BlobStoreError, chunk_digests
from controller.replica.children import child_controllers
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from controller.sync.child_budgets import ChildBudgets
from controller.sync.driver import SessionDriver, monotonic_ms
from federation.errors import InvalidWrite
from federation.events.aspects import INVENTORY
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.data_policy import BLOBS, restricting_domain
from federation.state.scan import StateScan
from federation.sync.child_limits import Limited
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.tasks import restart_on_failure, spawn
from souverix.v1 import observation_pb2

_log = logging.getLogger(__name__)

#: Number of chunks requested from one peer at once. They take at most 16 MiB of its memory while they wait to be sent.
MAX_IN_FLIGHT = 64

#: Maximum number of chunks to request later from one peer. Only a broken peer would name more, because its store cannot
#: hold them.
MAX_QUEUED = 65_536

#: Maximum number of chunks that parents wait for: as many as can be requested from children.
MAX_AWAITED = 65_536

#: Pause in seconds before a chunk that could not be stored is requested again. Each request transfers the chunk again.
RETRY_S = 5.0

#: Number of nodes whose inventories are compared with the store at once, so that other work can run in between.
NODES_PER_BATCH = 500


@dataclass(slots=True)
class _Requests:
    """The chunks that are requested from one session's peer. Dictionaries keep the order."""

    in_flight: set[ContentClaim] = field(default_factory=set)
    queued: dict[ContentClaim, None] = field(default_factory=dict)
    #: All chunks that this peer may deliver: being looked up, to be requested, or requested.
    expected: set[ContentClaim] = field(default_factory=set)
    #: True once all events received before this session were checked for missing chunks.
    compared: bool = False
    #: True while nothing is requested, because the peer has used up its limit.
    waits: bool = False


class BlobExchange:
    """The exchange of chunks over all sessions of one replica."""

    def __init__(
        self,
        replica: Replica,
        blobs: BlobStore,
        budgets: ChildBudgets,
        note_refusal: Callable[[SessionDriver, str, DataRestricted], Awaitable[None]],
    ) -> None:
        self._replica = replica
        self._blobs = blobs
        self._budgets = budgets
        self._note_refusal = note_refusal
        self._requests: dict[SessionDriver, _Requests] = {}
        self._waiters: dict[ContentClaim, set[SessionDriver]] = {}

    def live(self, driver: SessionDriver) -> None:
        """Starts the exchange on a session. Requests the missing chunks of events that were received earlier."""
        self._requests[driver] = _Requests()
        # A failing blob disk must not end the session, which carries all other data too.
        driver.start_task(restart_on_failure(lambda: self._compare(driver)))

    def ended(self, driver: SessionDriver) -> None:
        """Ends the exchange on a session. Chunks that are still missing are requested in the next one."""
        self._requests.pop(driver, None)
        for owned in list(self._waiters):
            self._remove_waiter(driver, owned)

    def arriving(self, driver: SessionDriver, runs: Iterable[event_pb2.Run]) -> None:
        """Delays the acknowledgement of arriving events until the chunks that they name are here."""
        named: dict[tuple[StreamId, int], list[ContentClaim]] = {}
        for run in runs:
            domain = run.stream.domain
            if run.stream.lane == int(Lane.TELEMETRY) and not (
                self._is_restricted(domain) or self._is_foreign(driver, domain)
            ):
                named.update(named_by(run))
        requests = self._requests.get(driver)
        if not named or requests is None:
            return
        for (stream, sequence), chunks in named.items():
            driver.session.hold(stream, sequence, chunks)
            requests.expected.update(chunks)
        arrived = [chunk for each in named.values() for chunk in each]
        driver.start_task(restart_on_failure(lambda: self._look_up(driver, requests, arrived)))

    def on_want(self, driver: SessionDriver, want: sync_pb2.WantChunks) -> None:
        """Answers a peer's request for chunks."""
        wanted = [ContentClaim(want.domain, digest) for digest in want.digests[:MAX_IN_FLIGHT]]
        spawn(self._answer(driver, want.domain, wanted), on_failure=driver.abort)

    def on_chunk(self, driver: SessionDriver, chunk: sync_pb2.Chunk) -> None:
        """Handles a chunk from a peer, or the peer's message that it has lost the chunk."""
        requests = self._requests.get(driver)
        if requests is not None and ContentClaim(chunk.domain, chunk.digest) in requests.in_flight:
            spawn(self._receive_chunk(driver, requests, chunk), on_failure=driver.abort)

    async def _compare(self, driver: SessionDriver) -> None:
        state, requests = self._replica.state, self._requests[driver]
        peer_domain = driver.session.peer_domain
        domains = state.authority.subtree_of(peer_domain) if driver.is_child else ()
        for domain in domains:
            if self._is_restricted(domain):
                continue
            subjects = list(state.subjects_of(domain, "nodes"))
            for start in range(0, len(subjects), NODES_PER_BATCH):
                named = {}
                scan = StateScan(state)
                for subject in subjects[start : start + NODES_PER_BATCH]:
                    if not may_have_flags(state, domain, subject, HAS_BLOBS):
                        continue
                    for write in scan.siblings(Key(domain, subject, INVENTORY)):
                        stream = StreamId(domain, write.origin, Lane.TELEMETRY)
                        named[stream, write.sequence] = _chunks_of(domain, write.body())
                missing = await self._blobs.missing_for_owners(
                    c for each in named.values() for c in each
                )
                lacking = set(missing)
                for (stream, sequence), chunks in named.items():
                    driver.session.hold(stream, sequence, [c for c in chunks if c in lacking])
                requests.expected.update(missing)
                self._request(driver, requests, missing)
                await asyncio.sleep(0)
        await self._blobs.additions.copied()
        requests.compared = True
        driver.values_compared()
        for owned in [each for each in self._waiters if not self._may_still_arrive(each)]:
            self._notify_waiters(sync_pb2.Chunk(**owned._asdict(), missing=True))

    async def _look_up(
        self, driver: SessionDriver, requests: _Requests, chunks: Sequence[ContentClaim]
    ) -> None:
        missing = await self._blobs.missing_for_owners(chunks)
        await self._blobs.additions.copied()
        for owned in set(chunks).difference(missing):
            requests.expected.discard(owned)
            driver.value_settled(owned)
        self._request(driver, requests, missing)

    def _request(
        self, driver: SessionDriver, requests: _Requests, chunks: Iterable[ContentClaim] = ()
    ) -> None:
        """Requests these chunks too, as far as the limit on requested chunks allows."""
        for owned in chunks:
            if owned not in requests.in_flight and len(requests.queued) < MAX_QUEUED:
                requests.queued[owned] = None
        if requests.waits or not requests.queued:
            return
        if driver in self._requests and driver.is_child and self._has_used_limit(driver):
            requests.waits = True
            spawn(self._request_later(driver, requests), on_failure=driver.abort)
            return
        batch = list(islice(requests.queued, MAX_IN_FLIGHT - len(requests.in_flight)))
        for owned in batch:
            del requests.queued[owned]
        requests.in_flight.update(batch)
        if driver in self._requests:
            for domain, chunks_of_domain in groupby(batch, attrgetter("domain")):
                want = sync_pb2.WantChunks(
                    domain=domain, digests=[each.digest for each in chunks_of_domain]
                )
                driver.send(sync_pb2.Frame(want_chunks=want))

    def _has_used_limit(self, driver: SessionDriver) -> bool:
        waits = self._budgets.of(driver.session.peer).waits(monotonic_ms())
        return any(wait.data is Limited.BLOBS for wait in waits)

    async def _request_later(self, driver: SessionDriver, requests: _Requests) -> None:
        await asyncio.sleep(RETRY_S)
        requests.waits = False
        self._request(driver, requests)

    async def _receive_chunk(
        self, driver: SessionDriver, requests: _Requests, chunk: sync_pb2.Chunk
    ) -> None:
        owned = ContentClaim(chunk.domain, chunk.digest)
        stored = await self._store(driver, chunk)
        requests.in_flight.discard(owned)
        self._request(driver, requests)
        if not stored and not chunk.missing:
            await asyncio.sleep(RETRY_S)
            self._request(driver, requests, [owned])
            return
        requests.expected.discard(owned)
        for waiting in list(self._requests):
            waiting.value_settled(owned)
        if stored or not self._may_still_arrive(owned):
            self._notify_waiters(chunk)

    async def _store(self, driver: SessionDriver, chunk: sync_pb2.Chunk) -> bool:
        """Stores a chunk and returns whether this worked. If not, events that name it stay unacknowledged."""
        fields = {"digest": chunk.digest, "peer": driver.session.peer}
        if chunk.kept_by:
            _log.info("blob withheld by a data policy", extra={**fields, "domain": chunk.kept_by})
            return False
        if chunk.missing:
            _log.warning("blob missing at the peer", extra=fields)
            return False
        if driver.is_child:
            self._budgets.of(driver.session.peer).take(Limited.BLOBS, 0, len(chunk.data))
        try:
            await self._blobs.put(chunk.digest, chunk.data, chunk.domain)
        except BlobStoreError as error:
            _log.warning("failed to store a blob chunk", extra={**fields, "error": str(error)})
            return False
        await self._blobs.additions.copied()
        return True

    async def _answer(
        self, driver: SessionDriver, domain: str, chunks: Sequence[ContentClaim]
    ) -> None:
        if chunks and (restricted_by := self._restricting_domain(driver, domain)):
            await self._refuse(driver, chunks, restricted_by)
            return
        is_foreign = self._is_foreign(driver, domain)
        for owned in chunks:
            # Do this before reading the store: a chunk that arrives meanwhile is then sent to the waiting parent.
            waits = not driver.is_child and self._add_waiter(driver, owned)
            chunk = sync_pb2.Chunk(**owned._asdict(), missing=True)
            if not is_foreign:
                with contextlib.suppress(BlobStoreError, OSError):
                    chunk.data, chunk.missing = await self._blobs.get_owned(owned), False
            if not waits or (not chunk.missing and self._remove_waiter(driver, owned)):
                driver.send(sync_pb2.Frame(chunk=chunk))

    def _is_foreign(self, driver: SessionDriver, domain: str) -> bool:
        """Tells whether the peer is a child, and a domain is known to be neither in its subtree nor above it."""
        is_known = self._replica.state.authority.path_of(domain) is not None
        return driver.is_child and is_known and not driver.session.shares(domain)

    def _restricting_domain(self, driver: SessionDriver, domain: str) -> str:
        """Returns the domain whose data policy withholds a domain's blobs from the parent, or an empty string."""
        if driver.is_child:
            return ""
        state, reader = self._replica.state, driver.session.peer_domain
        own_domain = self._replica.config.controller.domain
        return restricting_domain(state, BLOBS, own_domain, reader) or restricting_domain(
            state, BLOBS, domain, reader
        )

    def _is_restricted(self, domain: str) -> bool:
        """Returns whether a data policy withholds a domain's blobs from this controller."""
        own_domain = self._replica.config.controller.domain
        return bool(restricting_domain(self._replica.state, BLOBS, domain, own_domain))

    async def _refuse(
        self, driver: SessionDriver, chunks: Sequence[ContentClaim], restricted_by: str
    ) -> None:
        """Refuses chunks. The parent requested them before it knew the policy, or in spite of it."""
        for owned in chunks:
            refusal = sync_pb2.Chunk(**owned._asdict(), missing=True, kept_by=restricted_by)
            driver.send(sync_pb2.Frame(chunk=refusal))
        detail = (
            f"blobs are kept in {restricted_by} by its data policy: {len(chunks)} requested chunks"
        )
        await self._note_refusal(driver, "WantChunks", DataRestricted(detail, domain=restricted_by))

    def _add_waiter(self, driver: SessionDriver, owned: ContentClaim) -> bool:
        """Records that a parent waits for a chunk, unless it will not come, or too many are waited for."""
        has_capacity = owned in self._waiters or len(self._waiters) < MAX_AWAITED
        if driver not in self._requests or not has_capacity or not self._may_still_arrive(owned):
            return False
        self._waiters.setdefault(owned, set()).add(driver)
        return True

    def _remove_waiter(self, driver: SessionDriver, owned: ContentClaim) -> bool:
        """Removes a parent's wait for a chunk. Returns False if there was none."""
        waiting = self._waiters.get(owned, set())
        if driver not in waiting:
            return False
        waiting.discard(driver)
        if not waiting:
            del self._waiters[owned]
        return True

    def _notify_waiters(self, chunk: sync_pb2.Chunk) -> None:
        owned = ContentClaim(chunk.domain, chunk.digest)
        for waiting in self._waiters.pop(owned, ()):
            if restricted_by := self._restricting_domain(waiting, chunk.domain):
                spawn(self._refuse(waiting, [owned], restricted_by), on_failure=waiting.abort)
            else:
                waiting.send(sync_pb2.Frame(chunk=chunk))

    def _may_still_arrive(self, owned: ContentClaim) -> bool:
        """Returns whether a child may still deliver a chunk, now or after it has reconnected."""
        if any(owned in requests.expected for requests in self._requests.values()):
            return True
        compared = {
            driver.session.peer for driver, requests in self._requests.items() if requests.compared
        }
        return not compared.issuperset(child_controllers(self._replica.config, self._replica.state))


def named_by(run: event_pb2.Run) -> dict[tuple[StreamId, int], list[ContentClaim]]:
    """Returns the chunks that the events of a run name. Malformed events name none; they are handled
    when the run is accepted.
    """
    named = {}
    try:
        stream = stream_from_message(run.stream)
        for sequence, raw in enumerate(run.events, run.first_sequence):
            event = event_pb2.Event.FromString(raw)
            if event.HasField("inventory") and event.inventory.blobs:
                named[stream, sequence] = _chunks_of(stream.domain, event.inventory)
    except (DecodeError, InvalidWrite):
        return {}
    return named


def _chunks_of(domain: str, inventory: observation_pb2.Inventory) -> list[ContentClaim]:
    """Returns the chunks that an inventory of a domain names. Invalid digests are left out."""
    named = (
        ContentClaim(domain, digest) for blob in inventory.blobs for digest in chunk_digests(blob)
    )
    return [each for each in named if each.is_valid]
