"""Keeps a replica's advisory matches up to date, and creates scans from them.

A feed change triggers a matching pass. New SBOMs are matched on demand, so node reports cause no matching work. During
a long pass, queries use the previous result and are marked as not current.
"""

import asyncio
import functools
import time
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import numpy as np

from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.matching.matcher import Matcher
from controller.features.advisories.matching.matches import Matches
from controller.features.advisories.matching.postings import IntArray
from controller.features.advisories.matching.scan import MatchStores, VulnerabilityScan
from controller.features.advisories.matching.uses import SbomLocation, SbomUses, build_node_uses, release_uses
from controller.features.advisories.vex.live import LiveSuppressions
from controller.features.advisories.vex.products import Product, release_product
from controller.features.supply.artifacts import ArtifactMethods
from controller.features.supply.sboms.exposure import NO_SBOM, NOT_READ
from controller.features.supply.sboms.index import LiveSboms
from controller.fleet.supply.installed import InstalledComponent
from controller.fleet.supply.platforms import installed_digest, release_contents, select_sbom
from controller.replica.replica import Replica
from controller.scheduling.work_queue import WorkQueue
from controller.sync.content.stored_sboms import DeclaredSbom
from controller.telemetry import catalogue
from federation.events.aspects import ARTIFACT
from souverix.v1 import advisory_feed_pb2, artifact_pb2

#: A node scan waits until the pending pass is this many seconds old. Most passes take milliseconds.
NODES_WAIT_S: Final = 2.0

#: A release scan waits longer, because its SBOM is often new and therefore absent from the previous pass.
RELEASE_WAIT_S: Final = 10.0

#: The work queue's only key.
_PASS: Final = "matching"  # noqa: S105 no password


class LiveMatches:
    """Matches advisories against SBOMs and caches the result. Start `run` as a background task before use."""

    def __init__(self, replica: Replica, sboms: LiveSboms, feeds: LiveFeeds, vex: LiveSuppressions) -> None:
        self._replica = replica
        self._sboms = sboms
        self._feeds = feeds
        self._vex = vex
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self._queue: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._matcher: Matcher | None = None
        #: The IDs of advisories changed since the last pass. Bounded by the size of the feeds.
        self._changed_ids: set[str] = set()
        self._feed_revision = 0
        #: The monotonic time at which the pending or running pass was requested, or None if idle.
        self._due_since_s: float | None = None
        self._pass_finished = asyncio.Condition()
        #: The result and the inputs of the last pass.
        self._matches = Matches()
        self._matched_feeds: Sequence[advisory_feed_pb2.Feed] = ()
        self._matched_revision = -1

    async def run(self) -> None:
        """Runs matching passes until cancelled. A failed pass is retried from scratch."""
        with self._feeds.listen(self._on_feeds):
            await self._feeds.loaded.wait()
            while True:
                self._request_pass()
                await self._queue.wait()
                for key in self._queue.pop_due():
                    with self._queue.attempt(key):
                        await self._match()
                        self._queue.done(key)

    async def revision(self) -> Hashable | None:
        """Returns a value that changes whenever scan results may change, or None if there are no feeds."""
        await self._feeds.loaded.wait()
        return await self.scan_revision() if self._feeds.current else None

    async def scan_revision(self) -> Hashable:
        """Like `revision`, but also follows the nodes and suppressions while there are no feeds."""
        self._request_pass()
        return self._matched_revision, self._sboms.nodes.revision, await self._vex.current()

    async def scan_domains(self, domains: Iterable[str]) -> VulnerabilityScan:
        """Returns a vulnerability scan of all nodes in the given domains."""
        nodes = self._replica.nodes
        await nodes.catch_up()
        return await self.scan_rows(np.flatnonzero(nodes.columns.in_domains(set(domains))))

    async def scan_rows(self, rows: IntArray) -> VulnerabilityScan:
        """Returns a vulnerability scan of the nodes in the given rows of the node table."""
        await self._sboms.catch_up()
        product = functools.cache(self._product)

        def resolve_releases(
            domain: str, components: Sequence[InstalledComponent]
        ) -> Iterator[tuple[int, SbomLocation]]:
            for installed_component in components:
                running_component = self._sboms.resolve_component(domain, installed_component)
                _, artifact, version, sbom = running_component.release
                names = (installed_component.component, artifact, version, sbom.digest if sbom else "")
                yield (
                    running_component.number,
                    SbomLocation(domain, product(artifact, installed_component.digest), *names),
                )

        uses = await build_node_uses(self._replica.nodes.columns, self._sboms.nodes, rows, resolve_releases)
        return await self._create_scan(uses, NODES_WAIT_S)

    async def scan_release(
        self, domain: str, artifact: str, spec: artifact_pb2.ArtifactSpec, declared_in: str = ""
    ) -> VulnerabilityScan:
        """Returns a scan of all platforms of a release. Raises `OSError`.

        A missing SBOM is requested from peers, and is reported as a coverage gap until it arrives.

        Args:
            domain: The domain whose suppressions apply.
            artifact: The artifact's resource name. The artifact does not have to exist yet.
            spec: The artifact's spec.
            declared_in: The domain that owns the SBOMs. Defaults to the domain in the artifact's name.
        """
        contents = await self._index_release(domain, artifact, spec, declared_in or artifact.split("/")[1])
        return await self._create_scan(release_uses(contents), RELEASE_WAIT_S)

    async def scan_artifacts(self, domains: Iterable[str]) -> VulnerabilityScan:
        """Returns one scan of all releases that are published in the given domains. Raises `OSError`."""
        state, kind, contents = self._replica.state, ArtifactMethods.kind, []
        for name in kind.list_names(state, domains):
            domain, subject = kind.parse_name(name)
            if (artifact := kind.read(state, domain, subject)) is not None:
                contents += await self._index_release(domain, name, artifact.spec, domain)
            await asyncio.sleep(0)
        return await self._create_scan(release_uses(contents), RELEASE_WAIT_S)

    async def _index_release(
        self, domain: str, artifact: str, spec: artifact_pb2.ArtifactSpec, owner: str
    ) -> list[tuple[int, SbomLocation]]:
        """Indexes a release's SBOMs, and returns the document number and location of each platform."""
        await self._feeds.loaded.wait()
        contents = []
        for content in release_contents(spec):
            sbom = select_sbom(spec, content)
            document = NOT_READ if sbom.digest else NO_SBOM
            if sbom.digest and self._feeds.current:
                document = await self._sboms.release_number(DeclaredSbom.from_reference(owner, sbom))
            product = release_product(spec, installed_digest(content))
            location = SbomLocation(domain, product, spec.component, artifact, spec.version, sbom.digest)
            contents.append((document, location))
        return contents

    @property
    def _input_revision(self) -> int:
        return self._feed_revision + self._sboms.added_count

    def _product(self, artifact: str, digest: str) -> Product:
        """Returns the VEX product for an artifact. An unknown artifact has no SBOM, so a placeholder is sufficient."""
        spec = ARTIFACT.read(self._replica.state, *artifact.split("/", 2)[1:]) if artifact else None
        return release_product(spec or artifact_pb2.ArtifactSpec(), digest)

    async def _create_scan(self, uses: SbomUses, wait_s: float) -> VulnerabilityScan:
        """Creates a vulnerability scan, waiting at most `wait_s` for pending advisory matching to finish."""
        await self._feeds.loaded.wait()
        if not self._feeds.current:
            return VulnerabilityScan(None, Matches(), (), await self._vex.current(), uses)
        target_revision = self._input_revision
        self._request_pass()
        if self._due_since_s is not None:
            remaining_s = self._due_since_s + wait_s - time.monotonic()
            with suppress(TimeoutError):
                async with asyncio.timeout(remaining_s), self._pass_finished:
                    await self._pass_finished.wait_for(lambda: self._matched_revision >= target_revision)
        suppressions = await self._vex.current()
        # Recompute staleness, because a feed can become stale without changing.
        is_latest = self._matched_revision == self._input_revision
        feeds = self._feeds.list_feeds() if is_latest else self._matched_feeds
        stores = MatchStores(self._feeds.store, self._sboms.store)
        is_current = self._matched_revision >= target_revision
        return VulnerabilityScan(stores, self._matches, feeds, suppressions, uses, is_current)

    def _on_feeds(self, ids: frozenset[str]) -> None:
        self._changed_ids |= ids
        self._feed_revision += 1
        self._request_pass()

    def _request_pass(self) -> None:
        """Schedules advisory matching if the feeds or SBOMs have changed and no run is pending."""
        is_behind = self._matched_revision < self._input_revision
        if is_behind and self._feeds.current and self._due_since_s is None:
            self._due_since_s = time.monotonic()
            self._queue.add(_PASS)

    async def _match(self) -> None:
        revision, feeds = self._input_revision, self._feeds.list_feeds()
        changed_ids, self._changed_ids = self._changed_ids, set()
        matcher = self._matcher or Matcher(self._feeds.store, self._sboms.store)
        self._matcher = None  # Discard the matcher if the update fails partway.
        self._matches = await asyncio.to_thread(matcher.update, changed_ids)
        self._matcher, self._matched_feeds, self._matched_revision = matcher, feeds, revision
        self._due_since_s = None
        async with self._pass_finished:
            self._pass_finished.notify_all()
