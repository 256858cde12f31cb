"""Fetches the SBOMs of artifacts from peers, when somebody here needs them (decision 142).

A controller asks its parent, and the child in whose subtree the artifact is declared. A peer that lacks the SBOM says
so, and fetches it in turn. The request is repeated at growing intervals, and in each new session. Each session
transfers one document at a time, and a short session stays open for it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

from controller.errors.exceptions import DataRestricted
from controller.replica.blobs import BlobStore, BlobStoreError
from controller.replica.owners import ContentClaim
from controller.replica.replica import Replica
from controller.sync.child_budgets import ChildBudgets
from controller.sync.content.blobs import MAX_IN_FLIGHT
from controller.sync.content.stored_sboms import (
    DeclaredSbom,
    declared_sbom,
    lacking_chunks,
    read_stored,
    store_chunk,
)
from controller.sync.driver import SessionDriver, monotonic_ms
from federation.state.data_policy import BLOBS, PAYLOADS, restricting_domain
from federation.state.state import FederationState
from federation.sync.child_limits import Limited
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2
from souverix.tasks import spawn

_log = logging.getLogger(__name__)

#: Missing SBOMs that are remembered. Beyond this, those that nobody has asked for the longest are forgotten.
MAX_WANTED = 1000

#: Seconds until a peer is asked again for an SBOM. The pause doubles, up to the limit.
FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 300.0

#: Seconds that `stored_soon` waits for peers.
WAIT_S = 10.0


def keeping_domain(state: FederationState, holder: str, domain: str, reader: str) -> str:
    """Returns the domain whose data policy keeps an SBOM of `domain`, stored in `holder`, from `reader`; or "".

    An artifact's SBOM is a blob, and it tells what is in a payload. So either rule keeps it.
    """
    rules = ((kind, at) for kind in (BLOBS, PAYLOADS) for at in (holder, domain))
    return next(filter(None, (restricting_domain(state, *rule, reader) for rule in rules)), "")


def may_send(scope: LinkScope, domain: str) -> bool:
    """Tells whether the peer may get the SBOMs of a domain's artifacts."""
    if scope.peer_role is PeerRole.CHILD:
        return scope.is_shared(domain)
    return _goes_up(scope, domain, scope.peer_domain)


def may_ask(scope: LinkScope, domain: str) -> bool:
    """Tells whether the peer may send the SBOMs of a domain's artifacts."""
    if scope.peer_role is PeerRole.PARENT:
        return scope.is_shared(domain)
    return _goes_up(scope, domain, scope.own_domain)


def _goes_up(scope: LinkScope, domain: str, parent_domain: str) -> bool:
    is_below = scope.is_shared(domain) and scope.table.is_within(domain, scope.link)
    return is_below and not keeping_domain(scope.state, scope.link, domain, parent_domain)


@dataclass(slots=True)
class _Peer:
    """The transfers of one session."""

    #: For each SBOM that was asked for: when to ask again, in monotonic seconds, and the pause before that.
    retries: dict[DeclaredSbom, tuple[float, float]] = field(default_factory=dict)
    chunks: asyncio.Queue[sync_pb2.Chunk] = field(
        default_factory=lambda: asyncio.Queue(MAX_IN_FLIGHT)
    )
    #: The chunks that are requested and have not arrived.
    expected: set[str] = field(default_factory=set)
    fetching: asyncio.Task[None] | None = None
    answering: asyncio.Task[None] | None = None


class SbomExchange:
    """The exchange of artifacts' SBOMs over all sessions of one replica."""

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
        self._wanted: OrderedDict[DeclaredSbom, None] = OrderedDict()
        self._peers: dict[SessionDriver, _Peer] = {}

    async def read(self, sbom: DeclaredSbom) -> bytes | None:
        """Like `read_stored`, but asks peers for an SBOM that is not here. Call again to repeat the request."""
        content = await read_stored(self._replica, self._blobs, sbom)
        if content is not None:
            self._forget(sbom)
            return content
        self._wanted[sbom] = None
        self._wanted.move_to_end(sbom)
        if len(self._wanted) > MAX_WANTED:
            self._forget(next(iter(self._wanted)))
        for driver in self._peers:
            self._fetch_if_due(driver, [sbom])
        return None

    async def stored_soon(self, sboms: Iterable[DeclaredSbom]) -> list[DeclaredSbom]:
        """Returns those SBOMs that are here, or that peers send within `WAIT_S`. Raises `OSError`."""
        stored = {sbom: bool(await self.read(sbom)) for sbom in sboms}
        fetching = [peer.fetching for peer in self._peers.values() if peer.fetching is not None]
        if fetching and not all(stored.values()):
            await asyncio.wait(fetching, timeout=WAIT_S)
        return [sbom for sbom, is_here in stored.items() if is_here or await self.read(sbom)]

    async def wanted_from(self, scope: LinkScope) -> list[DeclaredSbom]:
        """Returns the missing SBOMs that a peer may send. Raises `OSError`."""
        asked = [sbom for sbom in self._wanted if may_ask(scope, sbom.domain)]
        return [sbom for sbom in asked if await self._lacking(sbom)]

    def live(self, driver: SessionDriver) -> None:
        """Starts the exchange on a session."""
        self._peers[driver] = _Peer()
        self._fetch_if_due(driver, self._wanted)

    def ended(self, driver: SessionDriver) -> None:
        """Ends the exchange on a session. Chunks that have been stored are not requested again."""
        if (peer := self._peers.pop(driver, None)) is not None:
            for task in filter(None, (peer.fetching, peer.answering)):
                task.cancel()

    def on_want(self, driver: SessionDriver, want: sync_pb2.WantChunks) -> None:
        """Answers a peer's request. One that comes before the last was answered is ignored."""
        peer = self._peers.get(driver)
        if peer is not None and (peer.answering is None or peer.answering.done()):
            peer.answering = spawn(self._answer(driver, want), on_failure=driver.abort)

    def on_chunk(self, driver: SessionDriver, chunk: sync_pb2.Chunk) -> None:
        """Takes a chunk that was requested, or the message that the peer has none."""
        peer = self._peers.get(driver)
        if peer is not None and chunk.digest in peer.expected:
            peer.expected = set() if chunk.missing else peer.expected - {chunk.digest}
            peer.chunks.put_nowait(chunk)

    def _forget(self, sbom: DeclaredSbom) -> None:
        if sbom in self._wanted:
            del self._wanted[sbom]
            for peer in self._peers.values():
                peer.retries.pop(sbom, None)

    async def _lacking(self, sbom: DeclaredSbom) -> list[str]:
        """Returns the chunks to request. Forgets an SBOM that has arrived, or that no artifact names any more."""
        is_declared = declared_sbom(self._replica.state, sbom.domain, sbom.digest) is not None
        if not is_declared or await read_stored(self._replica, self._blobs, sbom) is not None:
            self._forget(sbom)
            return []
        return await lacking_chunks(
            self._blobs, (ContentClaim(sbom.domain, c) for c in sbom.chunks)
        )

    def _next_due(
        self, driver: SessionDriver, sboms: Iterable[DeclaredSbom]
    ) -> DeclaredSbom | None:
        retries, now_s = self._peers[driver].retries, time.monotonic()
        for sbom in sboms:
            is_due = sbom not in retries or retries[sbom][0] <= now_s
            if is_due and may_ask(driver.session.scope, sbom.domain):
                return None if self._has_used_limit(driver) else sbom
        return None

    def _has_used_limit(self, driver: SessionDriver) -> bool:
        waits = (
            self._budgets.of(driver.session.peer).waits(monotonic_ms()) if driver.is_child else ()
        )
        return any(wait.data is Limited.BLOBS for wait in waits)

    def _fetch_if_due(self, driver: SessionDriver, sboms: Iterable[DeclaredSbom]) -> None:
        peer = self._peers[driver]
        if peer.fetching is None and self._next_due(driver, sboms) is not None:
            driver.set_fetching(True)
            peer.fetching = spawn(self._fetch_all(driver, peer), on_failure=driver.abort)

    async def _fetch_all(self, driver: SessionDriver, peer: _Peer) -> None:
        try:
            while (sbom := self._next_due(driver, self._wanted)) is not None:
                _, pause_s = peer.retries.get(sbom, (0.0, FIRST_PAUSE_S))
                peer.retries[sbom] = (time.monotonic() + pause_s, min(2 * pause_s, MAX_PAUSE_S))
                try:
                    await self._fetch(driver, peer, sbom)
                except (BlobStoreError, OSError) as error:
                    fields = {
                        "digest": sbom.digest,
                        "peer": driver.session.peer,
                        "error": str(error),
                    }
                    _log.warning("failed to store a blob chunk", extra=fields)
        finally:
            peer.fetching = None
            driver.set_fetching(False)

    async def _fetch(self, driver: SessionDriver, peer: _Peer, sbom: DeclaredSbom) -> None:
        digests = (await self._lacking(sbom))[:MAX_IN_FLIGHT]
        if not digests:
            return
        peer.expected = set(digests)
        want = sync_pb2.WantChunks(domain=sbom.domain, digests=digests, sbom=sbom.digest)
        driver.send(sync_pb2.Frame(want_chunks=want))
        try:
            while peer.expected or not peer.chunks.empty():
                chunk = await peer.chunks.get()
                if driver.is_child:
                    self._budgets.of(driver.session.peer).take(Limited.BLOBS, 0, len(chunk.data))
                if not chunk.missing:
                    await store_chunk(
                        self._blobs, ContentClaim(sbom.domain, chunk.digest), chunk.data
                    )
        except (BlobStoreError, OSError):
            while peer.expected or not peer.chunks.empty():
                await (
                    peer.chunks.get()
                )  # The peer takes no request before it has answered this one.
            raise

    async def _answer(self, driver: SessionDriver, want: sync_pb2.WantChunks) -> None:
        state, scope = self._replica.state, driver.session.scope
        digests = list(dict.fromkeys(want.digests[:MAX_IN_FLIGHT]))
        sbom = (
            declared_sbom(state, want.domain, want.sbom) if may_send(scope, want.domain) else None
        )
        answers = [sync_pb2.Chunk(digest=digest, missing=True) for digest in digests[:1]]
        try:
            if sbom is not None and set(digests) <= set(sbom.chunks) and await self.read(sbom):
                answers = [sync_pb2.Chunk(digest=d, data=await self._blobs.get(d)) for d in digests]
        except (BlobStoreError, OSError):
            pass  # It is missing, and the peer asks again.
        if not driver.is_child and (
            kept_by := keeping_domain(state, scope.link, want.domain, scope.peer_domain)
        ):
            detail = f"the SBOMs of artifacts are kept in {kept_by} by its data policy"
            await self._note_refusal(driver, "WantChunks", DataRestricted(detail, domain=kept_by))
        for chunk in answers:
            chunk.domain, chunk.sbom = want.domain, want.sbom
            driver.send(sync_pb2.Frame(chunk=chunk))
