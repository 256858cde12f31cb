"""Names the keys that differ between two peers, after their digests have revealed a mismatch.

One side lists the checksums of a section's keys, and the other side compares them with its own. Neither side stops
writing, so a key is compared only if each side has applied the events of the other side's values. For example, if the
peer lists event 7 of a stream that is applied here only up to event 5, the difference is just replication lag.
"""

from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Final

from federation.errors import InvalidWrite
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Key, Origin, StreamId
from federation.events.merge import Siblings, pick_winner
from federation.state.digests import ASPECT_NUMBERS, Section, checksum, list_streams
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.sync.verification import KNOWN_ASPECTS
from souverix.internal.v1.verification_pb2 import ListedKey, StateListing
from souverix.v1 import verification_pb2

#: Subjects per page. Evicted subjects are read from the store, so this limits the duration of one step.
SUBJECTS_PER_PAGE = 256

#: Maximum number of remembered keys that the peer has listed, but that have not arrived yet.
MAX_PENDING_KEYS = 100_000

#: Maximum number of streams in a page. A section has one stream for each incarnation of each writer.
MAX_LISTED_STREAMS = 4_096

#: A peer's subject names are truncated to this length.
_MAX_SUBJECT_LENGTH = 256

_ASPECTS_BY_NUMBER: Final = {number: aspect for aspect, number in ASPECT_NUMBERS.items()}

Differences = list[verification_pb2.ResourceDifference]


def iter_listing(state: FederationState, section: Section) -> Iterator[StateListing]:
    """Yields the pages of a section's listing. The state may change between pages."""
    for number, (keys, is_last) in enumerate(_scan(state, section)):
        streams = list_streams(state, section)
        indexes = {stream.origin: index for index, stream in enumerate(streams)}
        page = StateListing(
            domain=section.domain,
            lane=f"LANE_{section.lane.name}",
            page=number,
            last=is_last,
            streams=map(stream_to_message, streams),
            applied=[state.streams[stream].applied for stream in streams],
            ranking_position=state.digests.compute_ranking_position(state, section.domain),
            known_aspects=KNOWN_ASPECTS,
        )
        for key, siblings in keys:
            page.keys.add(
                subject=key.subject,
                aspect=ASPECT_NUMBERS[key.aspect],
                values_sum=sum(map(checksum, siblings)),
                winner=checksum(pick_winner(key, siblings, state.rank)),
                streams=[indexes[write.origin] for write in siblings],
                sequences=[write.sequence for write in siblings],
            )
        yield page


class SectionDiff:
    """Compares a peer's listing of `section` with the local state.

    If the peers are known to differ permanently in their applied events, set `includes_lag` to compare every key.
    """

    def __init__(self, state: FederationState, section: Section, *, includes_lag: bool) -> None:
        self.is_complete = False
        self.next_page = 0
        self._state = state
        self._section = section
        self._includes_lag = includes_lag
        self._first_page = StateListing()
        #: The hashes of the listed keys, because the peer controls the length of a key.
        self._listed: set[int] = set()
        self._pending_count = 0

    def compare(self, page: StateListing) -> Iterator[Differences]:
        """Yields the differences that a page reveals, in steps between which the state may change.

        A page that is out of order is ignored. Raises `InvalidWrite` if the page is malformed.
        """
        if page.page != self.next_page or self.is_complete:
            return
        self.next_page += 1
        if page.page == 0:
            self._first_page = page
        if len(page.streams) > MAX_LISTED_STREAMS:
            raise InvalidWrite(f"the peer's listing has more than {MAX_LISTED_STREAMS} streams")
        streams = dict(enumerate(map(stream_from_message, page.streams)))
        peer_applied = _get_applied(page)
        for start in range(0, len(page.keys), SUBJECTS_PER_PAGE):
            entries = page.keys[start : start + SUBJECTS_PER_PAGE]
            yield self._compare_listed(entries, streams, peer_applied, page.ranking_position)
        if page.last:
            yield from self._find_unlisted()
            self.is_complete = True

    def _compare_listed(
        self,
        entries: list[ListedKey],
        streams: Mapping[int, StreamId],
        peer_applied: Mapping[Origin, int],
        peer_ranking_position: int,
    ) -> Differences:
        state, (domain, lane) = self._state, self._section
        scan = StateScan(state, {entry.subject for entry in entries})
        local_applied = {
            index: state.streams[stream].applied for index, stream in streams.items() if stream in state.streams
        }
        ranking_position = state.digests.compute_ranking_position(state, domain)
        has_same_ranking = self._includes_lag or ranking_position == peer_ranking_position
        differences = []
        for entry in entries:
            aspect = _ASPECTS_BY_NUMBER.get(entry.aspect)
            if aspect is None or aspect.lane is not lane:
                continue
            key = Key(domain, entry.subject, aspect)
            siblings = scan.siblings(key)
            is_applied_here = self._includes_lag or all(
                sequence <= local_applied.get(index, 0)
                for index, sequence in zip(entry.streams, entry.sequences, strict=False)
            )
            # A key that is still on its way may arrive before the last page.
            if siblings or (not is_applied_here and self._pending_count < MAX_PENDING_KEYS):
                self._listed.add(hash(key))
                self._pending_count += not siblings
            if not (is_applied_here and self._is_applied_at_peer(siblings, peer_applied)):
                continue
            if not siblings:
                differences.append(_describe(key, verification_pb2.DIFFERENCE_KIND_MISSING_HERE))
            elif sum(map(checksum, siblings)) != entry.values_sum:
                differences.append(_describe(key, verification_pb2.DIFFERENCE_KIND_VALUE))
            elif has_same_ranking and entry.winner != checksum(pick_winner(key, siblings, state.rank)):
                differences.append(_describe(key, verification_pb2.DIFFERENCE_KIND_WINNER))
        return differences

    def _find_unlisted(self) -> Iterator[Differences]:
        peer_applied = _get_applied(self._first_page)
        peer_aspects = set(self._first_page.known_aspects)
        for keys, _ in _scan(self._state, self._section):
            yield [
                _describe(key, verification_pb2.DIFFERENCE_KIND_MISSING_AT_PEER)
                for key, siblings in keys
                if hash(key) not in self._listed
                and ASPECT_NUMBERS[key.aspect] in peer_aspects
                and self._is_applied_at_peer(siblings, peer_applied)
            ]

    def _is_applied_at_peer(self, siblings: Siblings, peer_applied: Mapping[Origin, int]) -> bool:
        return self._includes_lag or all(write.sequence <= peer_applied.get(write.origin, 0) for write in siblings)


def _scan(state: FederationState, section: Section) -> Iterator[tuple[list[tuple[Key, Siblings]], bool]]:
    """Yields a section's keys and values in at least one page, each with whether it is the last."""
    domain, lane = section
    subjects: list[str] = []
    for kind in state.table.domains_of_kind:
        subjects += state.table.subjects.get((domain, kind), ())
    remaining = chain(subjects, state.table.commands.iter_subjects(domain))
    next_batch, is_last = list(islice(remaining, SUBJECTS_PER_PAGE)), False
    while not is_last:
        batch, next_batch = next_batch, list(islice(remaining, SUBJECTS_PER_PAGE))
        is_last = not next_batch
        scan = StateScan(state, batch)
        keys = [
            (Key(domain, subject, aspect), siblings)
            for subject in batch
            for aspect, siblings in scan.aspects(domain, subject).items()
            if aspect.lane is lane and aspect in ASPECT_NUMBERS
        ]
        yield keys, is_last


def _get_applied(page: StateListing) -> dict[Origin, int]:
    origins = (stream_from_message(stream).origin for stream in page.streams)
    return dict(zip(origins, page.applied, strict=False))


def _describe(key: Key, kind: verification_pb2.DifferenceKind) -> verification_pb2.ResourceDifference:
    return verification_pb2.ResourceDifference(
        domain=key.domain, resource=key.subject[:_MAX_SUBJECT_LENGTH], event_type=key.aspect, kind=kind
    )
