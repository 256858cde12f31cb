"""Keeps the attention items of vulnerabilities current, on leader and standby. Without a feed it only waits."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Hashable, Iterator
from typing import Any, Final

from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.fixes.offers import MAX_IN_ITEM, Offer, Offers
from controller.features.advisories.fixes.releases import Find, listed
from controller.features.advisories.fixes.selection import OTHERS, Affected, Others, Selection
from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.osv.severity import Level
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import VulnerabilityItem, VulnerabilitySignal
from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit
from souverix.formatting import counted

#: Seconds between two looks for changes.
POLL_S: Final = 1.0

#: After a pass, this many times its duration is left to other work, but at most a minute.
REST_FACTOR: Final = 9
MAX_REST_S: Final = 60.0

#: What nobody has rated may be severe: Go and AlmaLinux rate nothing.
_SEVERITIES: Final = {
    Level.CRITICAL: Severity.CRITICAL,
    Level.HIGH: Severity.HIGH,
    Level.MEDIUM: Severity.MEDIUM,
    Level.UNKNOWN: Severity.MEDIUM,
    Level.LOW: Severity.LOW,
}

#: Aspects that decide what is offered.
_OF_OFFERS: Final[tuple[Aspect[Any], ...]] = (
    aspects.ARTIFACT, aspects.ARTIFACT_VERDICT, aspects.SUPPLY_POLICY, aspects.EXISTENCE,
    aspects.AUTHORITY, aspects.DESIRED_STATE, aspects.NODE_SPEC, *REVISION_ASPECTS,
)  # fmt: skip

_WITHOUT_FEED: Final = VulnerabilitySignal((), lambda _domain, _subject: True)

#: The only key of the queue.
_ITEMS: Final = "items"


class VulnerabilityItems:
    """The items of one replica. `run` must be running."""

    def __init__(
        self, replica: Replica, feeds: LiveFeeds, matches: LiveMatches, find: Find
    ) -> None:
        self._replica, self._feeds, self._matches, self._find = replica, feeds, matches, find
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self._queue: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._selection: Selection | None = None
        #: What the selection and the offers rest on. `_commits` counts the commits that concern offers.
        self._selected: Hashable = None
        self._offered: Hashable = None
        self._commits = 0
        self._signal = _WITHOUT_FEED._replace(items=None)

    def signals(self) -> Iterator[VulnerabilitySignal]:
        """Yields the result of the last pass. Without a feed, as after a restore, no item is known to have ended."""
        has_no_feed = self._feeds.loaded.is_set() and not self._feeds.current
        yield _WITHOUT_FEED if has_no_feed else self._signal

    async def run(self) -> None:
        """Runs until cancelled."""
        await self._replica.replayed()
        await self._feeds.loaded.wait()
        has_changed = asyncio.Event()
        with self._feeds.listen(lambda _: has_changed.set()):
            if not self._feeds.current:
                await has_changed.wait()
        self._queue.add(_ITEMS)
        with self._replica.changes.listen(self._on_commit):
            while True:
                for key in self._queue.due():
                    with self._queue.attempt(key):
                        began_s = time.monotonic()
                        await self._refresh()
                        rest_s = min(REST_FACTOR * (time.monotonic() - began_s), MAX_REST_S)
                        self._queue.done(key, max(POLL_S, rest_s))
                await self._queue.wait()

    def _on_commit(self, applied: AppliedCommit) -> None:
        self._commits += bool(applied.of(*_OF_OFFERS))

    async def _refresh(self) -> None:
        state, revision = self._replica.state, await self._matches.revision()
        if self._selection is None or revision != self._selected:
            survey = await self._matches.of_domains(state.authority.records)
            if not survey.feeds:  # The first pass of matching has not ended.
                return
            self._selection = await asyncio.to_thread(Selection, survey, self._selection)
            self._selected = revision
        if (inputs := (revision, self._commits)) == self._offered:
            return
        home, columns = self._replica.config.controller.domain, self._replica.nodes.columns
        offers = Offers(state, home, self._find, columns.ids.id_of, wall_clock_ms())
        items = [_item_of_others(*each) for each in self._selection.others.items()]
        for each in self._selection.affected:
            has_offer = each.component and each.is_known
            items.append(_item_of(each, await offers.of(each) if has_offer else Offer("")))
            await asyncio.sleep(0)
        self._signal = VulnerabilitySignal(items, self._selection.may_exist)
        self._offered = None if offers.lacks_sboms else inputs


def _item_of(affected: Affected, offer: Offer) -> VulnerabilityItem:
    (level, score), nodes = affected.severity, len(affected.rows)
    packages = sorted(
        f"{has.package.name} {has.version} (fixed in {fixed})" for has, fixed in affected.packages
    )
    parts = (
        f"severity {level.name.lower()}{f' ({score:g})' if score else ''}",
        f"{listed(packages, MAX_IN_ITEM)} on {counted(nodes, 'node')}",
        offer.text
        if affected.is_known
        else "it is not known whether what is installed there now has it",
    )
    search = ["get", "affected-nodes", affected.vulnerability, "--domain", affected.domain]
    if not affected.is_known:
        search.append("--unknown")
    place = f"in {affected.component}" if affected.component else "on hosts"
    return VulnerabilityItem(
        affected.domain,
        affected.subject,
        f"{affected.vulnerability} {place}",
        _SEVERITIES[level],
        "; ".join(filter(None, parts)),
        shlex.join(("souverixctl", *(offer.command or search))),
        nodes,
    )


def _item_of_others(domain: str, others: Others) -> VulnerabilityItem:
    return VulnerabilityItem(
        domain,
        OTHERS,
        "more vulnerabilities",
        _SEVERITIES[others.worst],
        f"{others.number} more with a fix, but without an item; the worst has severity {others.worst.name.lower()}",
        f"souverixctl get vulnerabilities --domain {domain}",
    )
