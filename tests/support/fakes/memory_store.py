"""An in-memory store for tests, which holds packed subjects and snapshot parts."""

from collections.abc import Callable, Iterator, Sequence

from federation.events.aspects import ACTUAL_STATE
from federation.events.codec import Write
from federation.rules.packed_columns import Columns, unpack_columns
from federation.state.applied import AppliedCommit
from federation.state.commands import Gap, ListedRow, RowKey, format_row_key
from federation.state.digests import Section
from federation.state.state import FederationState
from federation.state.table import Aspects
from federation.storage.checkpoint import CheckpointRecorder
from federation.storage.checkpoint_restore import restore
from federation.storage.stored_writes import pack_aspects, unpack_aspects


class MemoryStore:
    """The stored state of one controller."""

    def __init__(self) -> None:
        self.rows: dict[tuple[str, str], bytes] = {}
        self.parts: dict[str, bytes] = {}
        self.commands: dict[RowKey, Aspects] = {}
        self.balances: dict[RowKey, int] = {}
        self.loads = 0
        self._unsaved_reports: dict[tuple[str, str], Write] = {}
        self._dirty: set[tuple[str, str]] = set()
        self._state: FederationState | None = None
        self._recorder: CheckpointRecorder | None = None

    def follow(self, state: FederationState) -> None:
        """Starts with an empty state."""
        self._state = state
        self._unsaved_reports.clear()
        self._recorder = CheckpointRecorder(state)
        state.table.attach(self)
        state.table.commands.attach(self)

    def restored(self, fresh: FederationState) -> FederationState:
        """Fills a new state from the store, and follows it from then on."""
        numbers = restore(fresh, self.parts, self.load_page)
        fresh.table.put_stored((domain, subject, 0) for domain, subject in self.rows)
        self.follow(fresh)
        assert self._recorder is not None
        self._recorder.mark_stored(numbers)
        self._dirty.clear()
        return fresh

    def record_commit(self, applied: AppliedCommit) -> None:
        """Records a commit."""
        assert self._recorder is not None
        self._recorder.record_commit(applied)
        self._dirty.update((key.domain, key.subject) for key in applied.keys)

    def store(self, cools: Callable[[], bool] = lambda: False) -> None:
        """Stores changes. `cools` decides for each subject whether it is evicted from memory."""
        assert self._state is not None
        assert self._recorder is not None
        changed = self._recorder.collect_changes()
        self.parts.update(changed.put)
        self.parts.update((name, encode()) for name, encode in changed.encode.items())
        for name in changed.dropped:
            del self.parts[name]
        self._recorder.evict_index_pages(self.load_page)
        for domain, node in self._unsaved_reports:
            self.rows[domain, node] = pack_aspects(self.peek(domain, [node])[node])
        self._unsaved_reports.clear()
        changes = self._state.table.commands.take_unsaved()
        self.balances.update(changes.balances)
        for group, rows in changes.values.items():
            self.commands.update((format_row_key(group, name), aspects) for name, aspects in rows.items())
        for key in changes.balances:
            self.commands.pop(key, None)
        self._state.table.commands.mark_saved()
        for subject in self._dirty:
            aspects = self._state.table.get_if_hot(*subject)
            # The subject is not in memory and was not written. Only computed values changed.
            if aspects is not None:
                self.rows[subject] = pack_aspects(aspects)
        self._dirty.clear()
        for subject in self.rows:
            if cools():
                self._state.table.evict(*subject)

    def load_command(self, key: RowKey) -> Aspects | Gap:
        """See `SavedCommands.load_command`."""
        return self.commands.get(key) or Gap(
            max((other for other in self.commands if other < key), default=None),
            min((other for other in self.commands if other > key), default=None),
        )

    def scan_commands(self, group: str, start: str) -> Iterator[ListedRow]:
        """See `SavedCommands.scan_commands`."""
        prefix = format_row_key(group)
        for key in sorted({*self.commands, *filter(self.balances.get, self.balances)}):
            if key.startswith(prefix) and key >= prefix + start:
                yield key.removeprefix(prefix), self.balances.get(key)

    def load_page(self, name: str) -> Columns:
        """See `PageLoader`."""
        self.loads += 1
        return unpack_columns(self.parts[name])

    def load(self, domain: str, subject: str) -> Aspects:
        """See `ColdSubjects.load`."""
        self.loads += 1
        return self.peek(domain, [subject])[subject]

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        """See `ColdSubjects.peek`."""
        assert self._state is not None
        decoder = self._state.decoder
        stored = {name: unpack_aspects(self.rows[domain, name], decoder) for name in subjects}
        for subject, aspects in stored.items():
            if report := self._unsaved_reports.get((domain, subject)):
                aspects[ACTUAL_STATE] = (report,)
        return stored

    def peek_reports(self, domain: str, subjects: Sequence[str]) -> dict[str, Write]:
        """See `ColdSubjects.peek_reports`."""
        return {
            subject: aspects[ACTUAL_STATE][0]
            for subject, aspects in self.peek(domain, subjects).items()
            if len(aspects.get(ACTUAL_STATE, ())) == 1
        }

    def replace_report(self, domain: str, previous: Write, report: Write) -> bool:
        """See `ColdSubjects.replace_report`."""
        self._unsaved_reports[domain, report.subject] = report
        return True


def state_contents(state: FederationState) -> dict[str, object]:
    """Returns the content of a state in a form that can be compared."""
    return {
        "table": dict(state.table.items()),
        "backlog holds": state.backlog_holds,
        "subjects": {kind: sorted(subjects) for kind, subjects in state.table.subjects.items()},
        "domains": {s: sorted(state.table.find_domains(s)) for _, s in state.table.iter_all_subjects()},
        "streams": {
            stream: (
                stream_state.received,
                stream_state.chain_hash,
                stream_state.applied,
                stream_state.partial_batch_timestamp,
                stream_state.waiting_reason,
                stream_state.quarantine_reason,
                stream_state.keys,
                stream_state.skipped,
                [(batch.signature.sequence, list(batch.writes)) for batch in stream_state.waiting],
                [
                    *map(stream_state.index.read_page, range(stream_state.index.closed_page_count)),
                    stream_state.index.copy_tail(),
                ],
                stream_state.index.copy_bounds(0, stream_state.index.closed_page_count),
            )
            for stream, stream_state in state.streams.items()
        },
        "digests": {
            section: (state.digests.compute_position(state, section), state.digests.compute_sums(state, section))
            for section in {Section(stream.domain, stream.lane) for stream in state.streams}
        },
        "evidence": state.evidence,
        "blocked": state.blocked,
        "quarantined": state.quarantined,
        "authority": state.authority.records,
        "tenure": state.term_start_timestamps,
        "highest terms": state.authority.highest_terms,
        "keys": sorted(g.SerializeToString() for g in state.keys.grants()),
        "retired_keys": sorted(
            grant.key_id
            for grant in state.keys.grants()
            if state.keys.is_retired(grant.controller, grant.domain, grant.key_id)
        ),
        "roots": [s.SerializeToString() for s in state.keys.roots.rotations],
        "genesis": state.keys.roots.genesis_hash,
        "knows": state.validity.discovered,
        "ranges": state.timestamp_caps.ranges,
        "unadmitted": state.timestamp_caps.uncapped,
        "due": {i: (d.key, d.dots, d.siblings, d.unavailable) for i, d in state.conflicts.unrecorded.items()},
        "recorded": state.conflicts.recorded,
        "open": state.conflicts.open_keys,
        "confirmed": (state.confirmations.confirmed_sequences, state.confirmations.unconfirmed),
        "dropped": state.dropped.missing,
        "orphaned writes": dict(state.orphaned_writes),
        "voided": (state.voided.events.missing, state.voided.streams, state.voided.grants),
        "missing predecessors": state.voided.missing_predecessors,
        "lost changes": state.lost_changes,
        "requests": [
            (digest, state.requests.unpack(packed))
            for digest, packed in state.requests.newest_entries(len(state.requests))
        ],
        "requests seen": state.requests.total_count,
        "audits": list(state.audits),
        "audits seen": state.audits_seen,
        "control": list(state.control_offsets),
        "position": (state.next_offset, state.clock),
    }
