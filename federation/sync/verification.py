"""Verifies that two peers have the same state, by comparing their digests (see `federation.state.digests`).

Invariant: at rest, two peers have the same state, or both know which section differs.

Each side sends its digests, over a link or in a bundle. The receiver reaches a *verdict* for a section as follows:

    positions                                        sums       verdict
    equal, now or in the receiver's recent history   equal      match
    equal, now or in the receiver's recent history   different  mismatch of values
    different after a complete exchange              ignored    mismatch of events
    different otherwise                              ignored    none; the previous verdict remains

The history lets a controller that writes continuously check a peer that is always a little behind. Only one side can
compare in that case, so the peers also exchange their verdicts.

A verdict alone never changes the state, because the peer may be the one that is wrong, or may be lying. It is reported,
and can start a fork search (`federation.sync.divergence.find_suspect_positions`).
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

from federation.errors import PeerError
from federation.events.clock import hlc_to_ms
from federation.events.codec import stream_from_message
from federation.events.identifiers import LANES, Lane
from federation.state.applied import AppliedCommit
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.digests import ASPECT_NUMBERS, MERGED_LANES, Section, SumsSnapshot
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2
from souverix.internal.v1.verification_pb2 import ListState, StateDigest, StateListing, StateReport, StateVerdict
from souverix.v1.verification_pb2 import (
    MISMATCH_KIND_EVENTS,
    MISMATCH_KIND_UNSPECIFIED,
    MISMATCH_KIND_VALUES,
    MismatchKind,
)

#: The interval between a session's rounds of digests starts at the first value, and doubles up to the second.
FIRST_INTERVAL_MS, MAX_INTERVAL_MS = 4_000, 60_000

#: How long two peers must stay in sync at different positions before that is a mismatch. It covers frames in flight.
MIN_GAP_MS = 30_000

#: Number and maximum age of remembered digests. The number covers several seconds of a busy controller in about 4 MiB.
HISTORY_SIZE, HISTORY_MS = 8_192, 60_000

#: A commit's digest is not remembered if more keys must be ranked for it. A child with a fast clock causes a timestamp
#: cap in every commit, and each cap can change all winners.
MAX_RANKED = 256

#: Sections per frame, which is about 30 KB.
SECTIONS_PER_FRAME = 256
DOMAINS_PER_FRAME = SECTIONS_PER_FRAME // len(MERGED_LANES)

KNOWN_ASPECTS: Final = sorted(ASPECT_NUMBERS.values())

_MAX_SERIAL: Final = 2**64 - 1


class Verdict(NamedTuple):
    """The result of comparing a section. The fields are those of `StateVerdict`, with the time in Unix milliseconds."""

    serial: int = 0
    mismatch: MismatchKind = MISMATCH_KIND_UNSPECIFIED
    position: int = 0
    time_ms: int = 0

    def supersedes(self, other: Verdict) -> bool:
        """Returns whether this verdict is the newer one. Of two concurrent verdicts, a mismatch wins.

        Serials wrap around as in RFC 1982, so a lying peer cannot make a verdict permanent with the highest number.
        """
        if not (self.serial and other.serial):
            return bool(self.serial)
        lead = (self.serial - other.serial) % _MAX_SERIAL
        return lead <= _MAX_SERIAL // 2 if lead else self.mismatch > other.mismatch


#: The verdict of a section that has not been compared.
NO_VERDICT: Final = Verdict()


def get_section(message: StateDigest | StateVerdict | StateListing | ListState) -> Section:
    """Returns the section that a peer's message names. An unknown lane gives a section that is never compared."""
    return Section(message.domain, LANES.get(message.lane, Lane.AUDIT))


def is_compared(scope: LinkScope, section: Section) -> bool:
    """Returns whether both sides of a link replicate a section of an active domain."""
    domain, lane = section
    if lane not in MERGED_LANES or domain not in scope.table.records or not scope.is_shared(domain):
        return False
    parent_domain = scope.peer_domain if scope.peer_role is PeerRole.PARENT else scope.own_domain
    return lane is not Lane.TELEMETRY or not restricting_domain(scope.state, OBSERVATIONS, domain, parent_domain)


class DigestHistory:
    """The digests that a state had after its recent commits. Times are in Unix milliseconds."""

    def __init__(self, state: FederationState) -> None:
        self.state = state
        self._entries: OrderedDict[tuple[Section, int], tuple[SumsSnapshot, int]] = OrderedDict()

    def record_commit(self, applied: AppliedCommit) -> None:
        """Remembers the digests of the sections to which a commit has appended events."""
        state, entries, time_ms = self.state, self._entries, hlc_to_ms(self.state.clock)
        for domain, _, lane in applied.streams:
            section = Section(domain, lane)
            if lane in MERGED_LANES and state.digests.count_unranked(state, section) <= MAX_RANKED:
                position = state.digests.compute_position(state, section)
                entries[section, position] = state.digests.take_snapshot(state, section), time_ms
        while len(entries) > HISTORY_SIZE:
            entries.popitem(last=False)

    def find_sums(self, section: Section, position: int, now_ms: int) -> Mapping[int, int] | None:
        """Returns a section's sums at a current or recent position, or None."""
        state = self.state
        if position == state.digests.compute_position(state, section):
            return state.digests.compute_sums(state, section)
        sums, time_ms = self._entries.get((section, position), (None, 0))
        return sums.encode() if sums is not None and abs(now_ms - time_ms) <= HISTORY_MS else None


class PeerVerification:
    """The verdicts about one peer, across sessions and bundles. Times are in Unix milliseconds.

    `on_change` is called when `mismatches` changes.
    """

    def __init__(self, history: DigestHistory, on_change: Callable[[], None]) -> None:
        self.verdicts: dict[Section, Verdict] = {}
        #: The sections whose latest verdict is a mismatch.
        self.mismatches: set[Section] = set()
        #: Every section was found to match at or after this time, or 0 if unknown.
        self.verified_ms = 0
        self._history = history
        self._state = history.state
        self._on_change = on_change
        #: For each section, the different positions at which both sides were in sync, and since when.
        self._gaps: dict[Section, tuple[tuple[int, int], int]] = {}
        #: The domains whose sections have been determined, and whether these are all the link's domains.
        self._domains: set[str] = set()
        self._has_all_domains = False

    def list_domains(self, scope: LinkScope) -> list[str]:
        """Returns the sorted domains that the link may replicate, or did before."""
        return sorted(self._domains.union(scope.get_branch()))

    def update_sections(self, scope: LinkScope, domains: Collection[str] | None = None) -> list[Section]:
        """Adds the sections that the link has started to replicate, and removes those that it no longer does.

        Covers only `domains`, if given. Returns their replicated sections.
        """
        sections, mismatch_count = [], len(self.mismatches)
        for domain in self.list_domains(scope) if domains is None else domains:
            self._domains.add(domain)
            for lane in MERGED_LANES:
                if is_compared(scope, section := Section(domain, lane)):
                    self.verdicts.setdefault(section, NO_VERDICT)
                    sections.append(section)
                else:
                    self.verdicts.pop(section, None)
                    self.mismatches.discard(section)
        self._has_all_domains = self._domains.issuperset(scope.get_branch())
        if len(self.mismatches) < mismatch_count:
            self._on_change()
        return sections

    def reset(self) -> None:
        """Forgets all verdicts, because the peer has been replaced."""
        self.verdicts, self.verified_ms = dict.fromkeys(self.verdicts, NO_VERDICT), 0
        self.mismatches.clear()
        self._gaps.clear()
        self._on_change()

    def build_report(self, digests: Iterable[Section], verdicts: Iterable[Section], now_ms: int) -> StateReport:
        """Builds a report with the current digests and the known verdicts of the given sections."""
        state, report = self._state, StateReport()
        for section in digests if state.validity.is_final else ():
            sums = state.digests.compute_sums(state, section)
            report.digests.add(
                domain=section.domain,
                lane=section.lane,
                position=state.digests.compute_position(state, section),
                aspects=sums.keys(),
                sums=sums.values(),
            )
        if report.digests:
            report.known_aspects.extend(KNOWN_ASPECTS)
        for section in verdicts:
            if (verdict := self.verdicts[section]).serial:
                report.verdicts.add(
                    domain=section.domain,
                    lane=section.lane,
                    serial=verdict.serial,
                    position=verdict.position,
                    mismatch=verdict.mismatch,
                    age_ms=max(0, now_ms - verdict.time_ms),
                )
        return report

    def build_bundle_report(self, scope: LinkScope, now_ms: int) -> StateReport:
        """Builds the report for a bundle. Call it at the log position at which the bundle's events are selected."""
        self.update_sections(scope)
        return self.build_report(self.verdicts, self.verdicts, now_ms)

    def receive_from_bundle(
        self,
        scope: LinkScope,
        report: StateReport,
        held: Iterable[sync_pb2.StreamPosition],
        create_ms: int,
        now_ms: int,
    ) -> None:
        """Handles the report of the peer's newest bundle, once all its volumes have been imported.

        `held` and `create_ms` come from the manifest. A section's exchange is complete if the peer already had all
        local events of that section and of the control lanes. Raises `InvalidWrite` if a stream ID is malformed.
        """
        self.update_sections(scope)
        peer_positions = {stream_from_message(entry.stream): entry.sequence for entry in held}
        behind = {
            Section(stream.domain, stream.lane)
            for stream, progress in scope.get_shared_streams().items()
            if (sequence := peer_positions.get(stream, 0)) < progress.received
            and ((limit := self._state.limit(stream)) is None or sequence < limit.last)
        }
        has_control = not any(section.lane is Lane.CONTROL for section in behind)
        self._receive(report, create_ms, now_ms, lambda section, _: has_control and section not in behind)

    def receive_from_link(self, report: StateReport, now_ms: int, *, is_in_sync: bool) -> list[Section]:
        """Handles a report from a session, and returns the sections for which it has reached a verdict.

        `is_in_sync` is true if the peer has processed everything that this side has to send.
        """

        def is_lasting_gap(section: Section, peer_position: int) -> bool:
            if not (is_in_sync and report.in_sync):
                return False
            positions = self._state.digests.compute_position(self._state, section), peer_position
            if section not in self._gaps or self._gaps[section][0] != positions:
                self._gaps[section] = positions, now_ms
            return abs(now_ms - self._gaps[section][1]) >= MIN_GAP_MS

        return self._receive(report, now_ms, now_ms, is_lasting_gap)

    def merge_verdicts(self, verdicts: Iterable[StateVerdict], time_ms: int) -> None:
        """Adopts newer verdicts, whose ages refer to `time_ms`."""
        for message in verdicts:
            section = get_section(message)
            known = self.verdicts.get(section)
            verdict = Verdict(message.serial, message.mismatch, message.position, max(0, time_ms - message.age_ms))
            if known is not None and verdict.supersedes(known):
                self._put(section, verdict)

    def confirm_unchanged(self, sections: Iterable[Section], now_ms: int) -> None:
        """Renews the verdicts of sections that have not changed since they matched in the current session."""
        for section in sections:
            self.verdicts[section] = self.verdicts[section]._replace(time_ms=now_ms)
        self._update_verified_time()

    def _receive(
        self, report: StateReport, report_ms: int, now_ms: int, is_lasting_gap: Callable[[Section, int], bool]
    ) -> list[Section]:
        self.merge_verdicts(report.verdicts, report_ms)
        state, compared = self._state, []
        common_aspects = set(KNOWN_ASPECTS).intersection(report.known_aspects)
        digests = {get_section(digest): digest for digest in report.digests}
        for section, digest in digests.items() if state.validity.is_final else ():
            if section not in self.verdicts:
                continue
            position = state.digests.compute_position(state, section)
            if position != digest.position and is_lasting_gap(section, digest.position):
                mismatch = MISMATCH_KIND_EVENTS
            elif (sums := self._history.find_sums(section, digest.position, now_ms)) is not None:
                peer_sums = dict(zip(digest.aspects, digest.sums, strict=False))
                differing = (aspect for aspect, _ in sums.items() ^ peer_sums.items())
                is_match = common_aspects.isdisjoint(differing)
                mismatch = MISMATCH_KIND_UNSPECIFIED if is_match else MISMATCH_KIND_VALUES
            else:
                continue
            serial = self.verdicts[section].serial % _MAX_SERIAL + 1
            self._put(section, Verdict(serial, mismatch, digest.position, report_ms))
            compared.append(section)
        self._update_verified_time()
        return compared

    def _put(self, section: Section, verdict: Verdict) -> None:
        self.verdicts[section] = verdict
        if bool(verdict.mismatch) != (section in self.mismatches):
            self.mismatches ^= {section}
            self._on_change()

    def _update_verified_time(self) -> None:
        if self._has_all_domains and not self.mismatches:
            oldest_ms = min((verdict.time_ms for verdict in self.verdicts.values()), default=0)
            self.verified_ms = oldest_ms or self.verified_ms


class LinkVerification:
    """Exchanges reports in one sync session. `now_ms` is monotonic time, and `wall_ms` is Unix time.

    The first round covers every section, because the peer may have restarted with a different state. Later rounds omit
    the sections that have changed on neither side since they matched, so an idle link carries no digests.

    Each step covers at most one frame's domains, so that a wide region blocks neither side's event loop. The next step
    follows the peer's reply, or the next tick if there was nothing to send.
    """

    def __init__(self, peer: PeerVerification, scope: LinkScope, now_ms: int) -> None:
        self._peer = peer
        self._scope = scope
        self._interval_ms = FIRST_INTERVAL_MS
        self._next_round_ms = now_ms + MAX_INTERVAL_MS
        self._was_last_round_in_sync = False
        #: The sections with a verdict from this session, after which the peer has reported no other position.
        self._compared: set[Section] = set()
        #: The domains that the current round has yet to cover.
        self._pending_domains: list[str] = []
        self._has_several_steps = False
        self._awaits_reply = False

    @property
    def is_busy(self) -> bool:
        """Whether a round is in progress, so that the session must keep polling, and stay open."""
        return bool(self._pending_domains) or self._awaits_reply

    def poll(self, now_ms: int, wall_ms: int, *, is_in_sync: bool) -> list[sync_pb2.Frame]:
        """Returns the next frame of a round, if one is due. A round with events in flight is repeated once in sync."""
        state = self._scope.state
        if self._awaits_reply or not state.validity.is_final:
            return []
        if not self._pending_domains:
            if now_ms < self._next_round_ms and (self._was_last_round_in_sync or not is_in_sync):
                return []
            self._next_round_ms, self._was_last_round_in_sync = now_ms + self._interval_ms, is_in_sync
            self._interval_ms = min(2 * self._interval_ms, MAX_INTERVAL_MS)
            self._pending_domains = self._peer.list_domains(self._scope)
            self._has_several_steps = len(self._pending_domains) > DOMAINS_PER_FRAME
        sections = self._peer.update_sections(self._scope, self._pending_domains[:DOMAINS_PER_FRAME])
        del self._pending_domains[:DOMAINS_PER_FRAME]
        unchanged, due = [], []
        for section in sections:
            verdict = self._peer.verdicts[section]
            is_match = section in self._compared and not verdict.mismatch
            if is_match and verdict.position == state.digests.compute_position(state, section):
                unchanged.append(section)
            else:
                due.append(section)
        self._peer.confirm_unchanged(unchanged, wall_ms)
        if not due:
            return []
        report = self._peer.build_report(due, due, wall_ms)
        report.in_sync, self._awaits_reply = is_in_sync, self._has_several_steps
        return [sync_pb2.Frame(state_report=report)]

    def receive(self, report: StateReport, wall_ms: int, *, is_in_sync: bool) -> list[sync_pb2.Frame]:
        """Handles the peer's report, and returns the frames that tell it the new verdicts.

        Raises `PeerError` if the report is too large.
        """
        if max(len(report.digests), len(report.verdicts)) > SECTIONS_PER_FRAME:
            raise PeerError(f"a state report has more than {SECTIONS_PER_FRAME} sections")
        domains = {digest.domain for digest in report.digests}
        domains.update(verdict.domain for verdict in report.verdicts)
        self._peer.update_sections(self._scope, sorted(domains.intersection(self._scope.get_branch())))
        compared = self._peer.receive_from_link(report, wall_ms, is_in_sync=is_in_sync)
        # A verdict without a digest is a reply. One with a digest may be from an earlier session.
        self._compared |= self._peer.verdicts.keys() & map(get_section, report.verdicts)
        self._compared.difference_update(map(get_section, report.digests))
        self._compared.update(compared)
        if not report.digests:
            self._awaits_reply = False
            return []
        return [sync_pb2.Frame(state_report=self._peer.build_report((), compared, wall_ms))]
