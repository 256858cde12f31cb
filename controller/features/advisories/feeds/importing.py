"""Imports a file into the store, and decides of which feeds it is a whole archive."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from controller.features.advisories.feeds.archives import BadFile, is_archive, records_in
from controller.features.advisories.feeds.states import feed_of, merge_archive
from controller.features.advisories.feeds.store import FeedStore, Transaction
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.records import Advisory, BadAdvisory, read_advisory
from souverix.internal.v1.feeds_pb2 import PackedAdvisory, WholeArchive
from souverix.v1.advisory_feed_pb2 import ImportAdvisoriesResponse

#: Unreadable records that are named, and the length of a name or a reason. So the reply fits into one message.
MAX_NAMED: Final = 1000
MAX_NAME_CHARACTERS: Final = 200

#: Releases that are noted of a feed. Red Hat, with its update streams, has some dozens. Further ones are unknown.
MAX_RELEASES: Final = 256

#: How far `modified` may be ahead of the clock. No correction could replace a record from the future.
MAX_AHEAD_MS: Final = 86_400_000


class Imported(NamedTuple):
    """The outcome of an import."""

    reply: ImportAdvisoriesResponse
    #: Ids of the advisories that are new or newer.
    changed: frozenset[str]


def import_into(store: FeedStore, path: Path, now_ms: int, *, whole: bool = False) -> Imported:
    """Imports an archive or one record, all or nothing. `whole` is as in the request.

    Blocks. Raises `BadFile`, `OSError`, `sqlite3.Error`.
    """
    with store.changing() as change:
        running = _Import(change, now_ms)
        for name, content in records_in(path):
            running.add(name, content)
        running.check_useful()
        if is_archive(path):
            running.note_archive(whole)
            running.add_withdrawals(path)
        running.reply.feeds.extend(feed_of(change.state(each)) for each in sorted(running.tallies))
    return Imported(running.reply, frozenset(change.changed))


@dataclass(slots=True)
class _Tally:
    """What a file has of one ecosystem."""

    count: int = 0
    content_ms: int = 0
    releases: set[str] = field(default_factory=set)
    #: Whether a record names this ecosystem alone.
    has_own: bool = False


class _Import:
    def __init__(self, change: Transaction, now_ms: int) -> None:
        self.reply = ImportAdvisoriesResponse()
        self.tallies: defaultdict[str, _Tally] = defaultdict(_Tally)
        self._change = change
        self._now_ms = now_ms
        # By the clock, so that a store which is set back to a snapshot uses no number again.
        used = (state.imports.get(change.origin, 0) + 1 for state in change.states.values())
        self._number = max([now_ms, *used])
        #: Number of records that name an ecosystem.
        self._named_count = 0
        #: The files of withdrawn advisories that name none, and that no feed has.
        self._withdrawals: set[str] = set()

    def add(self, name: str, content: bytes) -> None:
        try:
            advisory = self._read(content)
        except BadAdvisory as error:
            self.reply.unreadable_count += 1
            if len(self.reply.unreadable) < MAX_NAMED:
                self.reply.unreadable.add(file=_shown(name), reason=_shown(str(error)))
            return
        named = advisory.ecosystems
        self._named_count += bool(named)
        matched = named & ECOSYSTEMS.keys()
        for ecosystem in matched:
            tally = self.tallies[ecosystem]
            tally.count += 1
            tally.content_ms = max(tally.content_ms, advisory.modified_ms)
            tally.has_own |= len(named) == 1
        for key, entries in advisory.entries.items():
            if key.ecosystem in matched and not advisory.is_withdrawn:
                self.tallies[key.ecosystem].releases.update(e.stream.release for e in entries)
        if not self._put(advisory, content, matched):
            self.reply.skipped_count += 1
            if advisory.is_withdrawn and not named:
                self._withdrawals.add(name)

    def check_useful(self) -> None:
        if self.reply.changed_count or self.reply.known_count:
            return
        if self.reply.skipped_count:
            raise BadFile(f"it has no advisory for one of {', '.join(ECOSYSTEMS)}")
        if not self.reply.unreadable:
            raise BadFile("the archive has no file that ends in .json")
        first = self.reply.unreadable[0]
        if first.file:
            raise BadFile(f"no record of the archive can be read; {first.file}: {first.reason}")
        raise BadFile(f"it is no zip archive, and no OSV record: {first.reason}")

    def note_archive(self, whole: bool) -> None:
        for ecosystem in self._own_ecosystems():
            state, tally = self._change.state(ecosystem), self.tallies[ecosystem]
            before = state.archive.SerializeToString()
            archive = WholeArchive(
                content_ms=tally.content_ms,
                advisory_count=tally.count,
                unreadable_count=self.reply.unreadable_count,
                peak_count=max(tally.count, state.archive.peak_count if whole else 0),
                releases=sorted(tally.releases)[:MAX_RELEASES],
            )
            merge_archive(state, archive)
            if state.archive.content_ms < tally.content_ms:
                self.reply.partial_ecosystems.append(ecosystem)
            if state.archive.SerializeToString() != before:
                state.imports[self._change.origin] = self._number

    def add_withdrawals(self, path: Path) -> None:
        """Puts them into the archive's feeds, which are known only now. Else an older archive would bring them back."""
        ecosystems = self._own_ecosystems()
        for name, content in records_in(path) if self._withdrawals and ecosystems else ():
            if name in self._withdrawals:
                self._withdrawals.remove(name)
                with suppress(BadAdvisory):  # Two files can have one name.
                    self.reply.skipped_count -= self._put(self._read(content), content, ecosystems)

    def _own_ecosystems(self) -> list[str]:
        """PyPI's archive has some records that name Maven, too. That does not make it Maven's archive."""
        return sorted(
            ecosystem
            for ecosystem, tally in self.tallies.items()
            if tally.has_own or tally.count == self._named_count
        )

    def _read(self, content: bytes) -> Advisory:
        advisory = read_advisory(content)
        if advisory.modified_ms > self._now_ms + MAX_AHEAD_MS:
            raise BadAdvisory("modified: it is more than a day ahead of this controller's clock")
        return advisory

    def _put(self, advisory: Advisory, content: bytes, ecosystems: Collection[str]) -> bool:
        """Puts an advisory into some feeds, and into those that have it. Returns whether there is any."""
        change = self._change
        held = change.modified_ms(advisory.id)
        feeds = {*ecosystems, *held}
        if max(held.values(), default=0) > advisory.modified_ms:
            # A child that gets only the other feed must not be left with the older record.
            content = change.content(max(held, key=held.__getitem__), advisory.id)
            advisory = read_advisory(content)
        behind = [each for each in feeds if held.get(each, -1) < advisory.modified_ms]
        for ecosystem in behind:
            packed = PackedAdvisory(origin=change.origin, number=self._number, content=content)
            change.put(ecosystem, advisory, packed, ecosystem not in held)
            change.state(ecosystem).imports[change.origin] = self._number
        if behind:
            self.reply.changed_count += 1
        elif feeds:
            self.reply.known_count += 1
        return bool(feeds)


def _shown(text: str) -> str:
    return "".join(each if each.isprintable() else "?" for each in text[:MAX_NAME_CHARACTERS])
