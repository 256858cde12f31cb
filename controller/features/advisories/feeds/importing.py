"""Imports a file into the feed store, and determines the ecosystems for which it is a complete archive."""

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from controller.features.advisories.feeds.archives import InvalidFeedFile, is_archive, read_records
from controller.features.advisories.feeds.releases import TrackedReleases
from controller.features.advisories.feeds.states import feed_message, merge_archive
from controller.features.advisories.feeds.store import FeedStore, FeedTransaction
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.records import ALL_PACKAGES, Advisory, InvalidAdvisory, read_advisory
from souverix.internal.v1.feeds_pb2 import PackedAdvisory, WholeArchive
from souverix.v1.advisory_feed_pb2 import ImportAdvisoriesResponse

#: Limits on the number of unreadable records in a response and on the length of their names and reasons. They keep the
#: response within the message size limit.
MAX_REPORTED_RECORDS: Final = 1000
MAX_NAME_CHARACTERS: Final = 200

#: Maximum number of distribution releases recorded per feed. Red Hat has dozens, counting its update streams. Releases
#: beyond the limit are treated as not covered.
MAX_RELEASES: Final = 256

#: How far `modified` may be in the future. A future-dated record could not be replaced by a correction.
MAX_FUTURE_SKEW_MS: Final = 86_400_000


class ImportResult(NamedTuple):
    """The outcome of an import."""

    reply: ImportAdvisoriesResponse
    #: The IDs of new and updated advisories.
    changed: frozenset[str]


def import_into(store: FeedStore, path: Path, now_ms: int, *, complete: bool = False) -> ImportResult:
    """Atomically imports an archive or a single record. Blocks.

    Args:
        store: The store to import into.
        path: The file to import.
        complete: Whether to accept the archive as complete even if it is too small.

    Raises:
        InvalidFeedFile: If the file is invalid or has no usable records.
        OSError: If disk I/O fails.
        sqlite3.Error: If the store fails.
    """
    with store.transaction() as transaction:
        importer = _Importer(transaction, now_ms)
        for name, content in read_records(path):
            importer.add(name, content)
        importer.require_usable_records()
        if is_archive(path):
            importer.record_archive(complete)
            importer.add_withdrawals(path)
        importer.reply.feeds.extend(
            feed_message(transaction.state(ecosystem)) for ecosystem in sorted(importer.tallies)
        )
    return ImportResult(importer.reply, frozenset(transaction.changed))


@dataclass(slots=True)
class _Tally:
    """Statistics about one ecosystem's records in an import file."""

    count: int = 0
    newer_schema_count: int = 0
    content_ms: int = 0
    releases: TrackedReleases = field(default_factory=TrackedReleases)
    #: Whether at least one record refers to no other ecosystem.
    has_exclusive_record: bool = False


class _Importer:
    def __init__(self, transaction: FeedTransaction, now_ms: int) -> None:
        self.reply = ImportAdvisoriesResponse()
        self.tallies: defaultdict[str, _Tally] = defaultdict(_Tally)
        self._transaction = transaction
        self._now_ms = now_ms
        # Derive the import number from the clock, so that a store restored from a snapshot does not reuse numbers.
        next_numbers = (state.imports.get(transaction.origin, 0) + 1 for state in transaction.states.values())
        self._import_number = max([now_ms, *next_numbers])
        #: The number of records that refer to at least one ecosystem.
        self._with_ecosystem_count = 0
        #: File names of withdrawn advisories that specify no ecosystem and are not in any feed.
        self._withdrawals: set[str] = set()

    def add(self, name: str, content: bytes) -> None:
        """Imports one OSV record and updates the per-ecosystem statistics."""
        try:
            advisory = self._parse_advisory(content)
        except InvalidAdvisory as error:
            self.reply.unreadable_count += 1
            if len(self.reply.unreadable) < MAX_REPORTED_RECORDS:
                self.reply.unreadable.add(file=_sanitize(name), reason=_sanitize(str(error)))
            return
        ecosystems = advisory.ecosystems
        self._with_ecosystem_count += bool(ecosystems)
        supported_ecosystems = ecosystems & ECOSYSTEMS.keys()
        for ecosystem in supported_ecosystems:
            tally = self.tallies[ecosystem]
            tally.count += 1
            tally.newer_schema_count += not advisory.is_understood
            tally.content_ms = max(tally.content_ms, advisory.modified_ms)
            tally.has_exclusive_record |= len(ecosystems) == 1
        is_evidence = advisory.is_understood and not advisory.is_withdrawn
        for key, entries in advisory.entries.items():
            if is_evidence and key.ecosystem in supported_ecosystems and key.name != ALL_PACKAGES:
                for stream in (entry.stream for entry in entries if not entry.stream.is_uncertain):
                    self.tallies[key.ecosystem].releases.add(advisory, stream.release)
        if not self._put(advisory, content, supported_ecosystems):
            self.reply.skipped_count += 1
            if advisory.is_withdrawn and not ecosystems:
                self._withdrawals.add(name)

    def require_usable_records(self) -> None:
        if self.reply.changed_count or self.reply.known_count:
            return
        if self.reply.skipped_count:
            raise InvalidFeedFile(f"the file has no advisories for a supported ecosystem ({', '.join(ECOSYSTEMS)})")
        if not self.reply.unreadable:
            raise InvalidFeedFile("the archive contains no .json files")
        first_unreadable = self.reply.unreadable[0]
        if first_unreadable.file:
            raise InvalidFeedFile(
                f"the archive has no readable records; {first_unreadable.file}: {first_unreadable.reason}"
            )
        raise InvalidFeedFile(
            f"the file is not a zip archive, a tar.xz archive or an OSV record: {first_unreadable.reason}"
        )

    def record_archive(self, is_complete: bool) -> None:
        """Records the archive's statistics in each feed that it covers. `is_complete` skips the minimum size check."""
        for ecosystem in self._archive_ecosystems():
            state, tally = self._transaction.state(ecosystem), self.tallies[ecosystem]
            # Once a feed is complete, `merge_archive` compares the size with that of the previous archive.
            is_too_small = not state.HasField("archive") and tally.count < ECOSYSTEMS[ecosystem].min_archive_records
            if is_too_small and not is_complete:
                self.reply.partial_ecosystems.append(ecosystem)
                continue
            previous_archive = state.archive.SerializeToString(deterministic=True)
            last_published_ms = dict(islice(tally.releases.find_current().items(), MAX_RELEASES))
            archive = WholeArchive(
                content_ms=tally.content_ms,
                advisory_count=tally.count,
                unreadable_count=self.reply.unreadable_count,
                peak_count=max(tally.count, state.archive.peak_count if is_complete else 0),
                releases=list(last_published_ms),
                last_published_ms=last_published_ms,
                newer_schema_count=tally.newer_schema_count,
            )
            merge_archive(state, archive)
            if state.archive.content_ms < tally.content_ms:
                self.reply.partial_ecosystems.append(ecosystem)
            if state.archive.SerializeToString(deterministic=True) != previous_archive:
                state.imports[self._transaction.origin] = self._import_number

    def add_withdrawals(self, path: Path) -> None:
        """Adds withdrawn advisories that specify no ecosystem to the archive's feeds.

        Otherwise, importing an older archive would reinstate them. This needs a second pass, because the archive's
        ecosystems are known only after all records have been read.
        """
        ecosystems = self._archive_ecosystems()
        for name, content in read_records(path) if self._withdrawals and ecosystems else ():
            if name in self._withdrawals:
                self._withdrawals.remove(name)
                with suppress(InvalidAdvisory):  # Archive entries can have duplicate names.
                    self.reply.skipped_count -= self._put(self._parse_advisory(content), content, ecosystems)

    def _archive_ecosystems(self) -> list[str]:
        """Returns the ecosystems that the archive was published for.

        For example, some records in the PyPI archive also list Maven packages, but it is not a Maven archive.
        """
        return sorted(
            ecosystem
            for ecosystem, tally in self.tallies.items()
            if tally.has_exclusive_record or tally.count == self._with_ecosystem_count
        )

    def _parse_advisory(self, content: bytes) -> Advisory:
        advisory = read_advisory(content)
        if advisory.modified_ms > self._now_ms + MAX_FUTURE_SKEW_MS:
            raise InvalidAdvisory("modified: the timestamp is more than a day ahead of the controller's clock")
        return advisory

    def _put(self, advisory: Advisory, content: bytes, ecosystems: Collection[str]) -> bool:
        """Stores an advisory in the feeds of `ecosystems` and in all feeds that already contain it.

        Returns False if there are no such feeds.
        """
        transaction = self._transaction
        stored_times_ms = transaction.modified_ms(advisory.id)
        feeds = {*ecosystems, *stored_times_ms}
        if max(stored_times_ms.values(), default=0) > advisory.modified_ms:
            # Use the newer stored record, so that a child gets it no matter which of the feeds it receives.
            content = transaction.content(max(stored_times_ms, key=stored_times_ms.__getitem__), advisory.id)
            advisory = read_advisory(content)
        outdated_feeds = [feed for feed in feeds if stored_times_ms.get(feed, -1) < advisory.modified_ms]
        for ecosystem in outdated_feeds:
            packed_advisory = PackedAdvisory(origin=transaction.origin, number=self._import_number, content=content)
            transaction.put(ecosystem, advisory, packed_advisory, ecosystem not in stored_times_ms)
            transaction.state(ecosystem).imports[transaction.origin] = self._import_number
        if outdated_feeds:
            self.reply.changed_count += 1
        elif feeds:
            self.reply.known_count += 1
        return bool(feeds)


def _sanitize(text: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_NAME_CHARACTERS])
