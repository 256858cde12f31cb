"""A chain of real controllers that edit the resources of its last domain, and are compared with the model."""

from collections.abc import Collection
from itertools import permutations
from typing import Any

from federation.events.aspects import AUTHORITY, DOMAIN_SPEC, TIMESTAMP_CAP
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.identifiers import Key, StreamId
from federation.fields.join import merge_fields
from federation.state.state import FederationState
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import event_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tests.unit.federation.field_model.kinds import DOMAIN, build_message, read_fields
from tests.unit.federation.field_model.model import Cap, Edit, Fields, Path, Tenure, View, list_changes

SPEC = Key(DOMAIN, f"domains/{DOMAIN}", DOMAIN_SPEC)


def read(state: FederationState, key: Key) -> Fields:
    """Returns the value that readers get."""
    body = key.read(state)
    return {} if body is None else read_fields(key.aspect, body)


def list_contested(state: FederationState, key: Key) -> set[Path]:
    """Returns the fields in which a change is overruled."""
    merge = merge_fields(key, state.siblings(key), state.rank)
    return {conflict.path for conflict in merge.conflicts} if merge else set()


class Chain:
    """The root, `size - 2` regions below one another, and the controller of `DOMAIN`. All of them stamp."""

    def __init__(self, size: int) -> None:
        self.controllers = [root_controller()]
        for domain in (*(f"region-{level}" for level in range(1, size - 1)), DOMAIN):
            self.controllers[-1].may_stamp = True
            self.controllers.append(child_controller(self.controllers[-1], f"{domain}-control", domain))
        self.controllers[-1].may_stamp = True
        #: Each stream's batches, with their writer, and the events in them.
        self._batches: dict[StreamId, list[event_pb2.EventBatch]] = {}
        self._events: list[tuple[StreamId, Write]] = []
        self._collected_commits = dict.fromkeys(self.controllers, 0)
        self._edits: dict[tuple[Key, Any], Edit] = {}
        self.sync()
        state = self.controllers[-2].state
        [declaration] = state.siblings(SPEC)
        fields = read(state, SPEC)
        self._edits[SPEC, declaration.dot] = Edit("", 0, 0, 0, False, False, fields, fields, (), frozenset())

    def write(self, writer: MemoryController, key: Key, fields: Fields, decides: Collection[Path] = ()) -> Write:
        """Writes a value, under autonomy unless the writer considers itself the master-of-record."""
        view, state = self._build_view(writer, key), writer.state
        changes, undecided = list_changes(read(state, key), fields, list_contested(state, key), decides)
        is_master = view.tenure.master == writer.name
        is_last_write_wins = read(state, SPEC).get(("conflict_strategy",)) != "CONFLICT_STRATEGY_MASTER_WINS"
        body = build_message(key.aspect, fields)
        write = writer.submit(
            lambda proposal: proposal.write(*key, body, principal="user:a", unconfirmed=not is_master, decides=decides)
        )
        self._edits[key, write.dot] = Edit(
            *(writer.name, write.sequence, write.hlc, view.tenure.term, is_master, is_last_write_wins),
            *(fields, changes, undecided, frozenset(view.edits)),
        )
        return write

    def transfer(self, target: MemoryController) -> None:
        """Forces a transfer of authority over `DOMAIN`, which starts a new term."""
        parent = self.controllers[-2]
        record = plan_transfer(parent.state, parent.name, DOMAIN, target.name, force=True, reason="a test")
        parent.submit(lambda proposal: proposal.write(*authority_key(DOMAIN), record, principal="user:a"))

    def list_missing(self, receiver: MemoryController, writer: MemoryController) -> list[list[event_pb2.EventBatch]]:
        """Returns the batches that a controller lacks, for each of the writer's streams in which it lacks any."""
        self._collect()
        missing = (
            [batch for batch in batches if batch.first_sequence > receiver.state.received(stream)]
            for stream, batches in self._batches.items()
            if stream.origin.controller == writer.name
        )
        return list(filter(None, missing))

    def deliver(self, receiver: MemoryController, writer: MemoryController) -> bool:
        """Delivers all events that one controller has written. Returns False if none was missing."""
        batches = [batch for stream in self.list_missing(receiver, writer) for batch in stream]
        for batch in batches:
            receiver.receive(writer.name, batch)
        return bool(batches)

    def sync(self) -> None:
        """Delivers all events, including the caps that the receivers write."""
        while sum(self.deliver(*pair) for pair in permutations(self.controllers, 2)):
            pass

    def check(self, controller: MemoryController, key: Key, state: FederationState | None = None) -> None:
        """Asserts that a controller's value and open conflict are the model's. `state` replaces its own state."""
        view, state = self._build_view(controller, key), state or controller.state
        fields, contested = read(state, key), list_contested(state, key)
        paths = view.list_paths()
        assert fields.keys() | contested <= set(paths)
        for path in paths:
            if expected := view.predict(path):
                assert (fields.get(path), path in contested) == expected, f"{path} at {controller.name}"
            else:
                assert fields.get(path) in [None, *(edit.changes.get(path) for edit in view.edits)]
        merge = merge_fields(key, state.siblings(key), state.rank)
        assert (key in state.conflicts.open_keys) == bool(contested or (merge and merge.violation))

    def _collect(self) -> None:
        for controller, start in self._collected_commits.items():
            for batch in (batch for commit in controller.commits[start:] for batch in commit.batches):
                if batch.stream.controller == controller.name:
                    stream = stream_from_message(batch.stream)
                    self._batches.setdefault(stream, []).append(batch)
                    writes = EventDecoder().decode_batch(stream, batch, batch.events[:])
                    self._events += [(stream, write) for write in writes if write and stream.domain == DOMAIN]
            self._collected_commits[controller] = len(controller.commits)

    def _build_view(self, controller: MemoryController, key: Key) -> View:
        """Tells the model about the events that a controller has applied."""
        self._collect()
        view, streams = View(Tenure(0, "", 0)), controller.state.streams
        for stream, write in self._events:
            if stream not in streams or write.sequence > streams[stream].applied:
                continue
            if write.aspect == AUTHORITY:
                record = write.body()
                view.tenure = max(view.tenure, Tenure(record.term, record.master_of_record, record.since[-1]))
            elif write.aspect == TIMESTAMP_CAP and (cap := write.body()).lane == key.aspect.lane:
                sequences = range(cap.first_sequence, cap.last_sequence + 1)
                view.caps.append(Cap(cap.controller, sequences, cap.received_hlc))
            elif (write.subject, write.aspect) == key[1:]:
                edit = self._edits[key, write.dot]
                view.edits |= {edit, *edit.past}
        return view
