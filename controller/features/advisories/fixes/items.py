"""Keeps vulnerability attention items up to date on every replica. Idle if it has never had a feed."""

import asyncio
import shlex
import time
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final

from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.fixes.item_records import ItemRecords, build_records
from controller.features.advisories.fixes.item_store import ItemStore
from controller.features.advisories.fixes.releases import FindingsLoader, format_list
from controller.features.advisories.fixes.selection import (
    OVERFLOW_SUBJECT,
    AffectedNodes,
    OverflowSummary,
    VulnerabilitySelection,
)
from controller.features.advisories.fixes.suggestions import MAX_NAMES_PER_ITEM, FixFinder, FixSuggestion
from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.osv.severity import SeverityLevel
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import VulnerabilityItem, VulnerabilitySignal
from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit, listens_to
from souverix.formatting import format_count

#: Interval between checks for changes, in seconds.
POLL_S: Final = 1.0

#: After a pass, pause for this multiple of its duration, up to a maximum, to leave CPU time for other work.
PAUSE_FACTOR: Final = 9
MAX_PAUSE_S: Final = 60.0

#: Unrated vulnerabilities may be severe: the Go and AlmaLinux feeds have no ratings at all.
_SEVERITIES: Final = {
    SeverityLevel.CRITICAL: Severity.CRITICAL,
    SeverityLevel.HIGH: Severity.HIGH,
    SeverityLevel.MEDIUM: Severity.MEDIUM,
    SeverityLevel.UNKNOWN: Severity.MEDIUM,
    SeverityLevel.LOW: Severity.LOW,
}

#: The aspects that affect which fix is suggested.
_SUGGESTION_ASPECTS: Final[tuple[Aspect[Any], ...]] = (
    aspects.ARTIFACT, aspects.ARTIFACT_VERDICT, aspects.SUPPLY_POLICY, aspects.EXISTENCE,
    aspects.AUTHORITY, aspects.DESIRED_STATE, aspects.NODE_SPEC, *REVISION_ASPECTS,
)  # fmt: skip

_WITHOUT_FEED: Final = VulnerabilitySignal((), lambda _domain, _subject: True)

#: The work queue's only key.
_QUEUE_KEY: Final = "items"


class VulnerabilityItems:
    """Computes a replica's vulnerability attention items. Start `run` as a background task before use.

    `on_change` is called when the result of `signals` has changed.
    """

    def __init__(
        self,
        replica: Replica,
        feeds: LiveFeeds,
        matches: LiveMatches,
        records: ItemRecords,
        load_findings: FindingsLoader,
        on_change: Callable[[], None],
    ) -> None:
        self._on_change, self._records = on_change, records
        self._replica, self._feeds, self._matches, self._load_findings = replica, feeds, matches, load_findings
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self._queue: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._selection: VulnerabilitySelection | None = None
        self._store = ItemStore(replica.config.controller.data_dir)
        #: The input revisions from which the current selection and fix suggestions were computed, and the number of
        #: commits that could have affected the suggestions.
        self._selection_revision: Hashable = None
        self._suggestion_revision: Hashable = None
        self._commit_count = 0
        #: Whether the log's item records have changed since they were last read.
        self._has_new_records = False
        self._is_in_use = asyncio.Event()
        self._signal = _WITHOUT_FEED._replace(items=None)

    def signals(self) -> Iterator[VulnerabilitySignal]:
        """Yields the result of the last pass. Without a feed or a record, no item is marked resolved."""
        is_idle = self._feeds.loaded.is_set() and not (self._feeds.current or self._records.exist)
        yield _WITHOUT_FEED if is_idle else self._signal

    async def run(self) -> None:
        """Refreshes the items periodically until cancelled."""
        await self._replica.wait_until_replayed()
        await self._feeds.loaded.wait()
        self._on_change()
        with self._feeds.listen(lambda _: self._is_in_use.set()), self._replica.changes.listen(self._on_record):
            if not (self._feeds.current or self._records.exist):
                await self._is_in_use.wait()
            await self._refresh_periodically()

    async def _refresh_periodically(self) -> None:
        self._queue.add(_QUEUE_KEY)
        with self._replica.changes.listen(self._on_commit):
            while True:
                for key in self._queue.pop_due():
                    with self._queue.attempt(key):
                        start_s = time.monotonic()
                        await self._refresh()
                        pause_s = min(PAUSE_FACTOR * (time.monotonic() - start_s), MAX_PAUSE_S)
                        self._queue.done(key, max(POLL_S, pause_s))
                await self._queue.wait()

    @listens_to(*_SUGGESTION_ASPECTS)
    def _on_commit(self, _: AppliedCommit) -> None:
        self._commit_count += 1

    @listens_to(aspects.ADVISORY_STATUS)
    def _on_record(self, _: AppliedCommit) -> None:
        self._has_new_records = True
        self._is_in_use.set()

    async def _select(self, revision: Hashable) -> VulnerabilitySelection | None:
        """Returns an up-to-date selection, or None if the first matching pass has not finished."""
        is_current = self._selection is not None and revision == self._selection_revision
        if is_current and not self._has_new_records:
            return self._selection
        ids, self._has_new_records = self._replica.nodes.columns.ids, False
        snapshot = self._records.read_snapshot(ids)
        if is_current and not snapshot.has_foreign_writes:
            return self._selection
        self._selection_revision = None  # If this pass fails, the next one must not be skipped.
        saved = [] if self._selection else await self._store.load(ids)
        scan = await self._matches.scan_domains(self._replica.state.authority.records)
        if self._feeds.current and not scan.feeds:
            return None
        complete_feeds = {feed.ecosystem for feed in scan.feeds if feed.HasField("content_time")}
        lost_overflow = snapshot.find_lost_overflow(complete_feeds)
        selection = await asyncio.to_thread(
            VulnerabilitySelection, scan, self._selection, saved, snapshot.changes, lost_overflow
        )
        records = await asyncio.to_thread(build_records, selection, ids.column(slice(None)))
        self._records.set_result(snapshot, records, complete_feeds)
        self._selection, self._selection_revision, self._suggestion_revision = selection, revision, None
        return selection

    async def _refresh(self) -> None:
        """Recomputes the attention items and their fix suggestions if any input has changed."""
        if not self._replica.nodes.has_caught_up:  # A node that has not been read yet would count as deleted.
            return
        state, revision = self._replica.state, await self._matches.scan_revision()
        if (selection := await self._select(revision)) is None:
            return
        if (inputs := (revision, self._commit_count)) == self._suggestion_revision:
            return
        home_domain, columns = self._replica.config.controller.domain, self._replica.nodes.columns
        fix_finder = FixFinder(state, home_domain, self._load_findings, columns.ids.get_id, wall_clock_ms())
        items = [_build_overflow_item(*entry) for entry in selection.overflow.items()]
        for affected_nodes in selection.affected:
            can_suggest_fix = affected_nodes.component and affected_nodes.is_known
            items.append(
                _build_item(
                    affected_nodes, await fix_finder.suggest(affected_nodes) if can_suggest_fix else FixSuggestion("")
                )
            )
            await asyncio.sleep(0)
        self._signal = VulnerabilitySignal(items, selection.may_exist)
        self._on_change()
        await self._store.save(selection.iter_unresolved(), columns.ids)
        self._suggestion_revision = None if fix_finder.has_missing_sboms else inputs


def _build_item(affected_nodes: AffectedNodes, suggestion: FixSuggestion) -> VulnerabilityItem:
    (level, score), node_count = affected_nodes.severity, len(affected_nodes.rows)
    packages = sorted(
        {
            f"{installed_package.package.name} {installed_package.version} (fixed in {fixed_version})"
            for installed_package, fixed_version in affected_nodes.packages
        }
    )
    parts = (
        f"severity {level.name.lower()}{f' ({score:g})' if score else ''}",
        f"{format_list(packages, MAX_NAMES_PER_ITEM)} on {format_count(node_count, 'node')}",
        f"the fix is installed on {format_count(affected_nodes.reboot_count, 'node')} and requires only a reboot"
        if affected_nodes.reboot_count
        else "",
        suggestion.text
        if affected_nodes.is_known
        else "cannot determine whether the currently installed version is affected",
    )
    search_command = ["get", "affected-nodes", affected_nodes.vulnerability, "--domain", affected_nodes.domain]
    if not affected_nodes.is_known:
        search_command.append("--unknown")
    location = f"in {affected_nodes.component}" if affected_nodes.component else "on hosts"
    return VulnerabilityItem(
        affected_nodes.domain,
        affected_nodes.subject,
        f"{affected_nodes.vulnerability} {location}",
        _SEVERITIES[level],
        "; ".join(filter(None, parts)),
        shlex.join(("souverixctl", *(suggestion.command or search_command))),
        node_count,
    )


def _build_overflow_item(domain: str, overflow: OverflowSummary) -> VulnerabilityItem:
    return VulnerabilityItem(
        domain,
        OVERFLOW_SUBJECT,
        "more vulnerabilities",
        _SEVERITIES[overflow.worst],
        f"fixable vulnerabilities not listed individually: {overflow.number} (highest severity: "
        f"{overflow.worst.name.lower()})",
        f"souverixctl get vulnerabilities --domain {domain}",
    )
