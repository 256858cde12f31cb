"""Keeps the state verdicts about all peers, and finds the resources behind a mismatch.

`federation.sync.verification` reaches the verdicts. A connected peer is compared again within seconds of a restart, so
only mismatches and the results of bundle imports are stored for the next leader, as metadata records.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from functools import partial

import grpc

from controller.errors.exceptions import JournalClosed, ServiceError
from controller.eventlog.errors import LogError
from controller.fleet.attention.signals import StateMismatch
from controller.replica.children import is_child_controller
from controller.replica.durable_record import DurableRecord, parse_record
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.sync.driver import SessionDriver, wall_ms
from controller.sync.link_scope import get_link_scope
from federation.errors import WrongState
from federation.events.clock import MAX_AHEAD_MS
from federation.state.applied import AppliedCommit
from federation.state.digests import Section
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.state_diff import SectionDiff, iter_listing
from federation.sync.verification import DigestHistory, PeerVerification, get_section, is_compared
from souverix.internal.v1 import bundle_pb2, sync_pb2
from souverix.internal.v1.verification_pb2 import ListState, StateListing, StateReport, StoredVerification
from souverix.v1 import verification_pb2

#: Maximum number of differences that are reported.
MAX_DIFFERENCES = 1_000

#: How long a peer may take to create a page of its listing, and the size assumed for its transfer.
PAGE_TIMEOUT_S, PAGE_BYTES = 15.0, 64 * 1024

#: Minimum interval between stores, so that a peer cannot cause a write with every frame.
STORE_INTERVAL_S = 1.0

#: Delay before a page is served, so that a peer cannot occupy the event loop with requests.
PAGE_DELAY_S = 0.05

#: The record that lists the peers which have a record, one per line.
_INDEX_RECORD = "verified-peers"


class DiffBuilder:
    """Collects the differences in a peer's mismatched sections. `peer_ms` dates its listings, in Unix milliseconds."""

    def __init__(self, state: FederationState, peer: PeerVerification, peer_ms: int) -> None:
        self.result = verification_pb2.StateDiff(incomplete=True)
        self.result.peer_time.FromMilliseconds(peer_ms)
        self.compared_count = 0
        #: The sections that have not been compared completely.
        self.pending = {
            section: SectionDiff(state, section, includes_lag=_has_different_events(peer, section))
            for section in sorted(peer.mismatches)
        }

    async def add(self, page: StateListing) -> None:
        """Compares a page of the peer's listing. Raises `InvalidWrite` if it is malformed."""
        if (diff := self.pending.get(get_section(page))) is None:
            return
        self.compared_count += len(page.keys)
        for differences in diff.compare(page):
            self.result.differences.extend(differences)
            if len(self.result.differences) > MAX_DIFFERENCES:
                del self.result.differences[MAX_DIFFERENCES:]
                self.pending.clear()
                return
            await asyncio.sleep(0)
        if diff.is_complete:
            del self.pending[get_section(page)]
            self.result.incomplete = bool(self.pending)


class StateVerifier:
    """A replica's state verdicts about its parent and children."""

    def __init__(self, replica: Replica) -> None:
        #: By peer, the differences that its last bundle revealed.
        self.bundle_diffs: dict[str, verification_pb2.StateDiff] = {}
        #: Called with a peer's ID when its verdicts may have changed.
        self.listeners: list[Callable[[str], None]] = []
        self._replica = replica
        self._history = DigestHistory(replica.state)
        self._peers: dict[str, PeerVerification] = {}
        #: By peer, the key generation to which its verdicts apply.
        self._generations: dict[str, str] = {}
        self._mismatched_peers: set[str] = set()
        self._unstored_peers: set[str] = set()
        self._has_unstored_peers = asyncio.Event()
        #: By peer, the fencing token of the term in which its record was loaded.
        self._loaded_tokens: dict[str, int] = {}
        #: By peer, the comparison with its last bundle, whose listings can span several volumes.
        self._bundle_builders: dict[str, DiffBuilder] = {}
        self._listing_requests: dict[SessionDriver, ListState] = {}
        self._served_listings: dict[SessionDriver, Iterator[StateListing]] = {}
        self._received_pages: dict[SessionDriver, asyncio.Queue[StateListing]] = {}

    def get(self, peer: str) -> PeerVerification:
        """Returns the verdicts about the parent or a child, by controller ID. A replaced child starts without any."""
        previous, self._generations[peer] = self._generations.get(peer), self._get_generation(peer)
        if peer not in self._peers:
            self._peers[peer] = PeerVerification(self._history, partial(self._on_change, peer))
        elif previous != self._generations[peer]:
            self._peers[peer].reset()
        return self._peers[peer]

    def _get_generation(self, peer: str) -> str:
        """Returns a child's latest key generation, or an empty string for its first one and for the parent."""
        parent = self._replica.config.parent
        is_parent = parent is not None and parent.controller == peer
        return "" if is_parent else max(self._replica.state.keys.list_generations(peer), default="")

    def describe(self, peer: str, is_visible: Callable[[str], bool]) -> verification_pb2.StateVerification | None:
        """Returns a controller's verification status, or None if it is not a peer or is a revoked child."""
        if (scope := self._find_scope(peer)) is None:
            return None
        domains = sorted({section.domain for section in self._list_mismatched_sections(scope)})
        status = verification_pb2.StateVerification(
            mismatch=bool(domains), mismatched_domains=filter(is_visible, domains)
        )
        verified_ms, now_ms = self.get(peer).verified_ms, wall_ms()
        # A later time means that the clock has been set back, so the age is unknown.
        if 0 < verified_ms <= now_ms + 2 * MAX_AHEAD_MS:
            status.verify_time.FromMilliseconds(min(verified_ms, now_ms))
        return status

    def list_mismatches(self) -> Iterator[StateMismatch]:
        """Yields the current peers whose state differed at the last comparison."""
        for scope in filter(None, map(self._find_scope, sorted(self._mismatched_peers))):
            if sections := self._list_mismatched_sections(scope):
                yield StateMismatch(
                    scope.peer,
                    sorted({section.domain for section in sections}),
                    any(map(partial(_has_different_events, self.get(scope.peer)), sections)),
                )

    def _list_mismatched_sections(self, scope: LinkScope) -> list[Section]:
        return list(filter(partial(is_compared, scope), self.get(scope.peer).mismatches))

    def _find_scope(self, peer: str) -> LinkScope | None:
        config, state = self._replica.config, self._replica.state
        domain = state.authority.find_domain_served_by(peer) or ""
        is_parent = config.parent is not None and config.parent.controller == peer
        if not (is_parent or is_child_controller(config, state, peer, domain)):
            return None
        revoked_incarnation = state.validity.restrictions.revoked_incarnation(peer)
        if not is_parent and revoked_incarnation > self._get_generation(peer):
            return None  # A revoked child's state is irrelevant, and it must not raise alarms.
        try:
            return get_link_scope(config, state, peer)
        except WrongState:
            return None  # The child is retired.

    # Handover between leaders.

    async def run(self, journal: Journal) -> None:
        """Records recent digests, and stores changed verdicts, until cancelled. Raises `LogUnavailable`."""
        try:
            await self._run_term(journal)
        except asyncio.CancelledError:
            # The next leader continues the comparisons, so a standby's verdicts would become stale.
            self._peers.clear()
            self._loaded_tokens.clear()
            self.bundle_diffs.clear()
            raise

    async def _run_term(self, journal: Journal) -> None:
        log = self._replica.log
        with self._replica.changes.listen(self._on_commit):
            index = DurableRecord(log, journal, _INDEX_RECORD)
            stored_peers = set(filter(self._find_scope, (await index.load()).decode(errors="replace").split()))
            for peer in sorted(stored_peers):
                await self.load(peer)
            while await self._has_unstored_peers.wait():
                self._has_unstored_peers.clear()
                peers, self._unstored_peers = self._unstored_peers, set()
                for peer in sorted(peers):
                    record = DurableRecord(log, journal, _get_record_name(peer))
                    await record.store(self._serialize(peer))
                stored_peers |= peers
                await index.store("\n".join(sorted(stored_peers)).encode())
                await asyncio.sleep(STORE_INTERVAL_S)

    async def load(self, peer: str) -> PeerVerification:
        """Like `get`, but first merges the earlier leaders' verdicts. Raises `JournalClosed` or `LogUnavailable`."""
        verification, token = self.get(peer), self._replica.journal().fencing_token
        if self._loaded_tokens.get(peer) != token and (scope := self._find_scope(peer)):
            record = await self._replica.log.get_record(_get_record_name(peer))
            stored = parse_record(StoredVerification, _get_record_name(peer), record)
            if stored.generation != self._get_generation(peer):
                stored.Clear()
            verification.update_sections(scope)
            verification.merge_verdicts(stored.verdicts, stored.time_ms)
            verification.verified_ms = max(verification.verified_ms, stored.verified_ms)
            if stored.HasField("bundle_diff"):
                self.bundle_diffs[peer] = stored.bundle_diff
            self._loaded_tokens[peer] = token
        return verification

    def _serialize(self, peer: str) -> bytes:
        verification, now_ms = self.get(peer), wall_ms()
        return StoredVerification(
            verdicts=verification.build_report((), verification.verdicts, now_ms).verdicts,
            time_ms=now_ms,
            verified_ms=verification.verified_ms,
            bundle_diff=self.bundle_diffs.get(peer),
            generation=self._generations[peer],
        ).SerializeToString()

    def _on_commit(self, applied: AppliedCommit) -> None:
        if self._peers:
            self._history.record_commit(applied)

    def _on_change(self, peer: str) -> None:
        if self.get(peer).mismatches:
            self._mismatched_peers.add(peer)
        else:
            self._mismatched_peers.discard(peer)
            self.bundle_diffs.pop(peer, None)
        self._unstored_peers.add(peer)
        self._has_unstored_peers.set()
        for listener in self.listeners:
            listener(peer)

    # Bundles.

    async def on_bundle_report(self, manifest: bundle_pb2.Manifest, report: StateReport) -> None:
        """Compares the state with that of a bundle's exporter, after all the bundle's events have been imported.

        Does nothing if the import has ended this replica's leadership, for example because it requires a replay.
        """
        peer, now_ms = manifest.exporter, wall_ms()
        try:
            verification = await self.load(peer)
        except JournalClosed, LogError:
            return
        if (scope := self._find_scope(peer)) is None:
            return
        create_ms = max(0, min(manifest.create_time.ToMilliseconds(), now_ms))
        verification.receive_from_bundle(scope, report, manifest.held, create_ms, now_ms)
        self.bundle_diffs.pop(peer, None)
        self._bundle_builders[peer] = DiffBuilder(scope.state, verification, create_ms)
        self._on_change(peer)

    async def on_bundle_listings(self, manifest: bundle_pb2.Manifest, pages: Sequence[StateListing]) -> None:
        """Compares the listings that follow a bundle's report. Raises `InvalidWrite` if one is malformed."""
        if pages and (builder := self._bundle_builders.get(manifest.exporter)) is not None:
            for page in pages:
                await builder.add(page)
            self.bundle_diffs[manifest.exporter] = builder.result
            self._on_change(manifest.exporter)

    # Listings over a link.

    async def diff(self, driver: SessionDriver) -> AsyncGenerator[DiffBuilder]:
        """Compares the mismatched sections with a connected peer's, and yields the progress after each page.

        Raises `ServiceError` if another comparison with the peer is running, or if the peer does not respond.
        """
        peer = driver.session.peer
        if driver in self._received_pages:
            message = f"another comparison with {peer} is in progress; retry when it has finished"
            raise ServiceError(grpc.StatusCode.RESOURCE_EXHAUSTED, "STATE_DIFF_BUSY", message)
        builder = DiffBuilder(self._replica.state, self.get(peer), wall_ms())
        pages = self._received_pages[driver] = asyncio.Queue(maxsize=2)
        try:
            while builder.pending:
                section, diff = next(iter(builder.pending.items()))
                request = ListState(domain=section.domain, lane=f"LANE_{section.lane.name}", page=diff.next_page)
                driver.send(sync_pb2.Frame(list_state=request))
                async with asyncio.timeout(driver.compute_link_timeout_s(PAGE_TIMEOUT_S, PAGE_BYTES)):
                    page = await pages.get()
                    while (get_section(page), page.page) != (section, request.page):
                        page = await pages.get()  # That page was for a cancelled comparison.
                await builder.add(page)
                yield builder
        except TimeoutError:
            message = f"{peer} did not list its resources; check the link with `souverixctl get peers`"
            raise ServiceError(grpc.StatusCode.ABORTED, "STATE_DIFF_INTERRUPTED", message) from None
        finally:
            del self._received_pages[driver]

    def on_listing(self, driver: SessionDriver, page: StateListing) -> None:
        """Passes a page to the running comparison, if there is one."""
        if (pages := self._received_pages.get(driver)) is not None and not pages.full():
            pages.put_nowait(page)

    def on_listing_request(self, driver: SessionDriver, request: ListState) -> None:
        """Queues the peer's request for a page. It replaces a request that is still queued."""
        if driver not in self._listing_requests:
            driver.start_task(self._serve_page(driver))
        self._listing_requests[driver] = request

    async def _serve_page(self, driver: SessionDriver) -> None:
        await asyncio.sleep(PAGE_DELAY_S)
        request = self._listing_requests.pop(driver, ListState())
        section = get_section(request)
        if not is_compared(driver.session.scope, section):
            return
        if request.page == 0:
            self._served_listings[driver] = iter_listing(self._replica.state, section)
        page = next(self._served_listings.get(driver, iter(())), None)
        if page is None or page.last:
            self._served_listings.pop(driver, None)
        if page is not None and get_section(page) == section:
            driver.send(sync_pb2.Frame(state_listing=page))

    def on_session_closed(self, driver: SessionDriver) -> None:
        """Frees the listing that a session was serving."""
        self._served_listings.pop(driver, None)
        self._listing_requests.pop(driver, None)


def _has_different_events(peer: PeerVerification, section: Section) -> bool:
    return peer.verdicts[section].mismatch == verification_pb2.MISMATCH_KIND_EVENTS


def _get_record_name(peer: str) -> str:
    return f"verification-{peer}"
