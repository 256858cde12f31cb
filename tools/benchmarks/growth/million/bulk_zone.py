"""A simulated zone that signs its nodes' events without merging them, so that one process can run a million nodes."""

from array import array
from collections.abc import Iterable, Mapping

import zstandard

from controller.config.sections import AgentsSection
from controller.fleet.gauges.outbox import GaugeOutbox
from controller.sync.driver import monotonic_ms, wall_ms
from federation.events import chain
from federation.events.aspects import ACTUAL_STATE
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Aspect, StreamId
from federation.rules.streams import ReceivedBatch, get_own_stream
from federation.state.applied import AppliedCommit
from federation.sync.effects import Deliver, Effect, Ingest, Send
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import node_pb2
from tools.benchmarks.growth.million import records
from tools.benchmarks.growth.simulated_zone import SimulatedZone, ZoneConfig
from tools.lab.layout import DomainPlan, LocalLayout

COMMITS_PER_READ = 64

#: A prime. Stepping by it visits all nodes, in an order that is unrelated to their order in the root's store.
REPORT_STRIDE = 1_000_003


class BulkZone(SimulatedZone):
    """A zone with a compressed log, which also serves its nodes' blobs. New nodes take the next of `numbers`."""

    def __init__(self, layout: LocalLayout, plan: DomainPlan, numbers: range) -> None:
        super().__init__(ZoneConfig.from_layout(layout, plan))
        #: The subject and content of the last report from `send_reports`.
        self.last_report: tuple[str, node_pb2.ActualState] | None = None
        self._numbers = numbers
        self._compressed_log: list[bytes] = []
        #: For each node, the sequence number of the report that its next report supersedes.
        self._report_sequences = array("Q")
        self._report_cursor = 0
        self._gauges = GaugeOutbox(self._state, AgentsSection().gauge_interval_s)

    @property
    def node_count(self) -> int:
        """The number of nodes in the zone."""
        return len(self._report_sequences)

    def add_nodes(self, count: int, has_serials: bool) -> None:
        """Writes the records of `count` new nodes in one commit."""
        numbers = self._numbers[self.node_count :][:count]
        self._report_sequences.extend([0] * count)
        self._write_events(
            {number: records.build_node(self.domain, number, has_serial=has_serials) for number in numbers}
        )

    def send_reports(self, count: int) -> None:
        """Sends reports of the next `count` nodes upstream in one commit. `count` must not exceed `node_count`."""
        reports = {number: records.build_report(number) for number in self._pick_reporters(count)}
        self._write_events({number: {ACTUAL_STATE: event} for number, event in reports.items()})
        _, event = reports.popitem()
        self.last_report = event.subject, event.actual_state

    def _pick_reporters(self, count: int) -> list[int]:
        turns = range(self._report_cursor, self._report_cursor + count)
        self._report_cursor += count
        return [self._numbers[turn * REPORT_STRIDE % self.node_count] for turn in turns]

    def _write_events(self, nodes: Mapping[int, Mapping[Aspect, event_pb2.Event]]) -> None:
        now_ms, origin = wall_ms(), self._identity.origin
        term = self._state.authority.get_term(self.domain)
        batches: dict[StreamId, list[bytes]] = {}
        for number, events in nodes.items():
            node, index = records.NODE_ID_FORMAT % number, self._numbers.index(number)
            header = event_pb2.Event(subject=f"nodes/{node}", principal=f"node:{node}", term=term)
            for aspect, event in events.items():
                stream = get_own_stream(self.domain, origin, aspect)
                batch = batches.setdefault(stream, [])
                event.MergeFrom(header)
                event.hlc = self._clock.tick(now_ms)
                if aspect == ACTUAL_STATE:
                    event.own_seen = self._report_sequences[index]
                    self._report_sequences[index] = self._state.received(stream) + len(batch) + 1
                batch.append(event.SerializeToString())
        commit = event_pb2.Commit(
            offset=self._state.next_offset,
            time_ms=now_ms,
            clock=self._clock.read(now_ms),
            batches=[self._sign(stream, batches[stream]) for stream in sorted(batches)],
        )
        self._apply_signed(commit)
        self._append_to_log(commit)
        self._execute(self._session.on_commit(monotonic_ms(), tree_changed=False, is_routine=False))

    def _sign(self, stream: StreamId, events: list[bytes]) -> event_pb2.EventBatch:
        received = self._state.received(stream)
        chain_hash = chain.extend_chain(self._state.chain_hash(stream), events)
        signature = chain.sign_chain(self._signer, stream, received + len(events), chain_hash)
        return event_pb2.EventBatch(
            stream=stream_to_message(stream), first_sequence=received + 1, events=events, signature=signature
        )

    def _apply_signed(self, commit: event_pb2.Commit) -> None:
        """Advances the zone's streams as if the commit's events had been pruned."""
        batches = {
            (stream_from_message(batch.stream), batch.first_sequence): ReceivedBatch(
                batch.signature, [None] * len(batch.events), verified=True
            )
            for batch in commit.batches
        }
        self._state.apply(commit.offset, commit, batches)

    def _ingest(self, effect: Ingest) -> None:
        super()._ingest(effect)
        if self._state.authority.is_master_of_record(self._identity.controller, self.domain):
            proposal = self._propose()
            self._gauges.draft_ack(self.domain, proposal)
            self._commit(proposal)

    def _on_commit(self, applied: AppliedCommit) -> None:
        self._gauges.on_commit(applied, wall_ms())
        super()._on_commit(applied)

    def _execute(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Deliver):
                super()._execute(map(self._serve_chunk, effect.frame.want_chunks.digests))
            else:
                super()._execute([effect])

    def _serve_chunk(self, digest: str) -> Send:
        chunk = sync_pb2.Chunk(domain=self.domain, digest=digest, data=records.get_chunk(digest))
        return Send(sync_pb2.Frame(chunk=chunk))

    def _append_to_log(self, commit: event_pb2.Commit) -> None:
        # The compressor's result keeps a buffer of the uncompressed size, which a copy releases.
        self._compressed_log.append(bytes(memoryview(zstandard.compress(commit.SerializeToString(), 1))))

    def _read_log(self, first_offset: int) -> list[event_pb2.Commit]:
        page = self._compressed_log[first_offset : first_offset + COMMITS_PER_READ]
        return [event_pb2.Commit.FromString(zstandard.decompress(data)) for data in page]
