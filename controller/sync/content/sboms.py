"""Fetches artifact SBOMs from peers on demand.

A controller requests an SBOM from its parent, and from the child whose subtree declares the artifact. A peer that does
not have the SBOM reports it as missing and starts fetching it too. Requests are retried with exponential backoff and in
every new session. A session transfers one SBOM at a time, and stays open until the transfer has finished.
"""

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

from controller.content.blobs import BlobStore, BlobStoreError
from controller.content.owners import ContentClaim
from controller.errors.exceptions import DataRestricted
from controller.replica.replica import Replica
from controller.sync.child_budgets import ChildBudgets
from controller.sync.content.blobs import MAX_IN_FLIGHT
from controller.sync.content.stored_sboms import (
    DeclaredSbom,
    find_declared_sbom,
    find_missing_chunks,
    read_stored_sbom,
    store_chunk,
)
from controller.sync.driver import SessionDriver, monotonic_ms
from federation.state.data_policy import BLOBS, PAYLOADS, restricting_domain
from federation.state.state import FederationState
from federation.sync.child_limits import DataCategory
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2
from souverix.tasks import spawn

_log = logging.getLogger(__name__)

#: Maximum number of missing SBOMs to track. The least recently requested ones are evicted.
MAX_WANTED = 1000

#: Initial and maximum backoff between requests for the same SBOM.
INITIAL_BACKOFF_S = 1.0
MAX_BACKOFF_S = 300.0

#: How long `wait_for_available` waits for peers.
FETCH_WAIT_S = 10.0


def sbom_restricting_domain(state: FederationState, storing_domain: str, domain: str, reader_domain: str) -> str:
    """Returns the domain whose data policy withholds an SBOM from `reader_domain`, or "" if there is none.

    `domain` declares the artifact, and `storing_domain` has the SBOM. An SBOM is a blob that describes a payload's
    contents, so both blob and payload restrictions apply.
    """
    rules = ((kind, source_domain) for kind in (BLOBS, PAYLOADS) for source_domain in (storing_domain, domain))
    return next(filter(None, (restricting_domain(state, *rule, reader_domain) for rule in rules)), "")


def may_send(scope: LinkScope, domain: str) -> bool:
    """Returns whether a domain's artifact SBOMs may be sent to the peer."""
    if scope.peer_role is PeerRole.CHILD:
        return scope.is_shared(domain)
    return _may_flow_upstream(scope, domain, scope.peer_domain)


def may_request(scope: LinkScope, domain: str) -> bool:
    """Returns whether a domain's artifact SBOMs may be requested from the peer."""
    if scope.peer_role is PeerRole.PARENT:
        return scope.is_shared(domain)
    return _may_flow_upstream(scope, domain, scope.own_domain)


def _may_flow_upstream(scope: LinkScope, domain: str, parent_domain: str) -> bool:
    is_in_subtree = scope.is_shared(domain) and scope.table.is_within(domain, scope.child_domain)
    return is_in_subtree and not sbom_restricting_domain(scope.state, scope.child_domain, domain, parent_domain)


@dataclass(slots=True)
class _PeerTransfers:
    """The SBOM transfer state of one session."""

    #: For each requested SBOM, the monotonic time of the next retry and the following backoff, in seconds.
    retries: dict[DeclaredSbom, tuple[float, float]] = field(default_factory=dict)
    chunks: asyncio.Queue[sync_pb2.Chunk] = field(default_factory=lambda: asyncio.Queue(MAX_IN_FLIGHT))
    #: Digests of the requested chunks that have not arrived yet.
    expected: set[str] = field(default_factory=set)
    fetch_task: asyncio.Task[None] | None = None
    serve_task: asyncio.Task[None] | None = None


class SbomExchange:
    """Exchanges artifact SBOMs over all of a replica's sync sessions."""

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
        self._wanted_sboms: OrderedDict[DeclaredSbom, None] = OrderedDict()
        self._peers: dict[SessionDriver, _PeerTransfers] = {}

    async def read(self, sbom: DeclaredSbom) -> bytes | None:
        """Returns a stored SBOM, or requests it from peers and returns None. Call again to retry the request."""
        content = await read_stored_sbom(self._replica, self._blobs, sbom)
        if content is not None:
            self._forget(sbom)
            return content
        self._wanted_sboms[sbom] = None
        self._wanted_sboms.move_to_end(sbom)
        if len(self._wanted_sboms) > MAX_WANTED:
            self._forget(next(iter(self._wanted_sboms)))
        for driver in self._peers:
            self._fetch_if_due(driver, [sbom])
        return None

    async def wait_for_available(self, sboms: Iterable[DeclaredSbom]) -> list[DeclaredSbom]:
        """Returns the SBOMs that are stored locally or arrive within `FETCH_WAIT_S`. Raises `OSError`."""
        stored = {sbom: bool(await self.read(sbom)) for sbom in sboms}
        fetch_tasks = [peer.fetch_task for peer in self._peers.values() if peer.fetch_task is not None]
        if fetch_tasks and not all(stored.values()):
            await asyncio.wait(fetch_tasks, timeout=FETCH_WAIT_S)
        return [sbom for sbom, is_stored in stored.items() if is_stored or await self.read(sbom)]

    async def list_requestable_sboms(self, scope: LinkScope) -> list[DeclaredSbom]:
        """Returns the missing SBOMs that can be requested from a peer. Raises `OSError`."""
        candidates = [sbom for sbom in self._wanted_sboms if may_request(scope, sbom.domain)]
        return [sbom for sbom in candidates if await self._find_missing_chunks(sbom)]

    def on_session_started(self, driver: SessionDriver) -> None:
        """Registers a new session and requests any missing SBOMs over it."""
        self._peers[driver] = _PeerTransfers()
        self._fetch_if_due(driver, self._wanted_sboms)

    def on_session_closed(self, driver: SessionDriver) -> None:
        """Unregisters a session and cancels its transfers. Stored chunks are not requested again."""
        if (peer := self._peers.pop(driver, None)) is not None:
            for task in filter(None, (peer.fetch_task, peer.serve_task)):
                task.cancel()

    def on_chunk_request(self, driver: SessionDriver, request: sync_pb2.WantChunks) -> None:
        """Handles an SBOM request from a peer. It is ignored if the previous request is still being served."""
        peer = self._peers.get(driver)
        if peer is not None and (peer.serve_task is None or peer.serve_task.done()):
            peer.serve_task = spawn(self._serve_request(driver, request), on_failure=driver.abort)

    def on_chunk(self, driver: SessionDriver, chunk: sync_pb2.Chunk) -> None:
        """Handles a chunk response, which contains either the data or a notice that the SBOM is missing."""
        peer = self._peers.get(driver)
        if peer is not None and chunk.digest in peer.expected:
            peer.expected = set() if chunk.missing else peer.expected - {chunk.digest}
            peer.chunks.put_nowait(chunk)

    def _forget(self, sbom: DeclaredSbom) -> None:
        if sbom in self._wanted_sboms:
            del self._wanted_sboms[sbom]
            for peer in self._peers.values():
                peer.retries.pop(sbom, None)

    async def _find_missing_chunks(self, sbom: DeclaredSbom) -> list[str]:
        """Returns the missing chunks of an SBOM. Stops tracking it if it is complete or no longer referenced."""
        is_declared = find_declared_sbom(self._replica.state, sbom.domain, sbom.digest) is not None
        if not is_declared or await read_stored_sbom(self._replica, self._blobs, sbom) is not None:
            self._forget(sbom)
            return []
        return await find_missing_chunks(self._blobs, (ContentClaim(sbom.domain, digest) for digest in sbom.chunks))

    def _next_due(self, driver: SessionDriver, sboms: Iterable[DeclaredSbom]) -> DeclaredSbom | None:
        retries, now_s = self._peers[driver].retries, time.monotonic()
        for sbom in sboms:
            is_due = sbom not in retries or retries[sbom][0] <= now_s
            if is_due and may_request(driver.session.scope, sbom.domain):
                return None if self._is_rate_limited(driver) else sbom
        return None

    def _is_rate_limited(self, driver: SessionDriver) -> bool:
        throttles = self._budgets.for_child(driver.session.peer).throttles(monotonic_ms()) if driver.is_child else ()
        return any(throttle.data is DataCategory.BLOBS for throttle in throttles)

    def _fetch_if_due(self, driver: SessionDriver, sboms: Iterable[DeclaredSbom]) -> None:
        peer = self._peers[driver]
        if peer.fetch_task is None and self._next_due(driver, sboms) is not None:
            driver.set_fetching(True)
            peer.fetch_task = spawn(self._fetch_all(driver, peer), on_failure=driver.abort)

    async def _fetch_all(self, driver: SessionDriver, peer: _PeerTransfers) -> None:
        try:
            while (sbom := self._next_due(driver, self._wanted_sboms)) is not None:
                _, delay_s = peer.retries.get(sbom, (0.0, INITIAL_BACKOFF_S))
                peer.retries[sbom] = (time.monotonic() + delay_s, min(2 * delay_s, MAX_BACKOFF_S))
                try:
                    await self._fetch(driver, peer, sbom)
                except (BlobStoreError, OSError) as error:
                    log_fields = {"digest": sbom.digest, "peer": driver.session.peer, "error": str(error)}
                    _log.warning("failed to store a blob chunk", extra=log_fields)
        finally:
            peer.fetch_task = None
            driver.set_fetching(False)

    async def _fetch(self, driver: SessionDriver, peer: _PeerTransfers, sbom: DeclaredSbom) -> None:
        digests = (await self._find_missing_chunks(sbom))[:MAX_IN_FLIGHT]
        if not digests:
            return
        peer.expected = set(digests)
        request = sync_pb2.WantChunks(domain=sbom.domain, digests=digests, sbom=sbom.digest)
        driver.send(sync_pb2.Frame(want_chunks=request))
        try:
            while peer.expected or not peer.chunks.empty():
                chunk = await peer.chunks.get()
                if driver.is_child:
                    self._budgets.for_child(driver.session.peer).charge(DataCategory.BLOBS, 0, len(chunk.data))
                if not chunk.missing:
                    await store_chunk(self._blobs, ContentClaim(sbom.domain, chunk.digest), chunk.data)
        except BlobStoreError, OSError:
            # Drain the response, because the peer ignores new requests until it has finished this one.
            while peer.expected or not peer.chunks.empty():
                await peer.chunks.get()
            raise

    async def _serve_request(self, driver: SessionDriver, request: sync_pb2.WantChunks) -> None:
        state, scope = self._replica.state, driver.session.scope
        digests = list(dict.fromkeys(request.digests[:MAX_IN_FLIGHT]))
        sbom = find_declared_sbom(state, request.domain, request.sbom) if may_send(scope, request.domain) else None
        responses = [sync_pb2.Chunk(digest=digest, missing=True) for digest in digests[:1]]
        try:
            if sbom is not None and set(digests) <= set(sbom.chunks) and await self.read(sbom):
                responses = [
                    sync_pb2.Chunk(digest=chunk_digest, data=await self._blobs.get(chunk_digest))
                    for chunk_digest in digests
                ]
        except BlobStoreError, OSError:
            pass  # Report the SBOM as missing. The peer will retry.
        if not driver.is_child and (
            restricted_by := sbom_restricting_domain(state, scope.child_domain, request.domain, scope.peer_domain)
        ):
            detail = f"artifact SBOMs are restricted to {restricted_by} by its data policy"
            await self._audit_denial(driver, "WantChunks", DataRestricted(detail, domain=restricted_by))
        for chunk in responses:
            chunk.domain, chunk.sbom = request.domain, request.sbom
            driver.send(sync_pb2.Frame(chunk=chunk))
