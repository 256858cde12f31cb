"""Aligns a copy of a revoked stream with the parent's copy, where different events have been pruned from the two.

Pruning preserves chain hashes, so the copies look equal. That is harmless until a revocation voids the event that had
superseded a pruned value. For example, a disconnected region replaces a node's tags, prunes the old ones, and syncs
with a new zone. The root then revokes the region:

    root    1: old tags
    zone    1: (pruned)    2: new tags, void

The zone may not even have event 2, and then does not know which key it lacks. A thief achieves the same by presenting
a current value as pruned to only some peers. In both cases, only state verification shows the difference.

Invariant: after the alignment, a revoked stream gives the child the same values as its parent. The child recovers the
values that it lacks, and drops and reports those that the parent lacks. Values never move upstream this way, because a
thief could then reveal writes that were hidden when the operator reviewed the revocation.
"""

from itertools import count
from typing import NamedTuple

from federation.events.aliases import supersedes
from federation.events.chain import build_placeholder, is_collapsed, is_pruned
from federation.events.identifiers import Key, StreamId
from federation.events.merge import context_after
from federation.rules.streams import decode_batch
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2


class _Entry(NamedTuple):
    key: Key
    #: True if no local value supersedes the write.
    is_current: bool


class CopyAlignment:
    """Compares the local and the parent's batches of `stream`, whose last valid event is `last_sequence`.

    The two batches of each call start at the same event, but can end at different ones.
    """

    def __init__(self, state: FederationState, stream: StreamId, last_sequence: int) -> None:
        #: The keys whose current value the parent lacks, as far as `compare` has found them.
        self.lost_keys: set[Key] = set()
        self._state = state
        self._stream = stream
        self._last_sequence = last_sequence

    def may_differ(self, own: event_pb2.EventBatch) -> bool:
        """Returns whether the parent's version of a local batch could change the state, and must be fetched."""
        return any(map(is_pruned, own.events)) or any(
            is_current or key in self.lost_keys for key, is_current in self._classify(own).values()
        )

    def compare(self, own: event_pb2.EventBatch, parents: event_pb2.EventBatch) -> bool:
        """Returns whether one of the batches has a current value where the other has a placeholder."""
        own_writes, parents_writes = self._classify(own), self._classify(parents)
        differs = False
        for sequence, own_event, parents_event in zip(count(own.first_sequence), own.events, parents.events):
            entry = own_writes.get(sequence) or parents_writes.get(sequence)
            if entry and entry.is_current and is_pruned(own_event) != is_pruned(parents_event):
                differs = True
                if is_pruned(parents_event):
                    self.lost_keys.add(entry.key)
        return differs

    def merge(self, own: event_pb2.EventBatch, parents: event_pb2.EventBatch) -> event_pb2.EventBatch:
        """Returns the shorter batch with the events of both, except for the lost keys' events that the parent lacks.

        Keeping the other local events avoids reporting superseded history as dropped.
        """
        shorter, own_writes = min(own, parents, key=lambda batch: batch.signature.sequence), self._classify(own)
        merged = event_pb2.EventBatch(
            stream=own.stream,
            first_sequence=own.first_sequence,
            signature=shorter.signature,
            removed_hlc=shorter.removed_hlc,
        )
        for sequence, own_event, parents_event in zip(count(own.first_sequence), own.events, parents.events):
            if is_collapsed(own) or not is_pruned(parents_event):
                merged.events.append(parents_event)
            elif sequence in own_writes and own_writes[sequence].key in self.lost_keys:
                merged.events.append(build_placeholder(own_event))
            else:
                merged.events.append(own_event)
        return merged

    def _classify(self, batch: event_pb2.EventBatch) -> dict[int, _Entry]:
        """Describes a batch's valid writes, by sequence number."""
        state, classified = self._state, {}
        for write in filter(None, decode_batch(state.decoder, self._stream, batch).writes):
            if write.sequence <= self._last_sequence:
                key = Key(self._stream.domain, write.subject, write.aspect)
                values = state.siblings(key)
                is_value = any(value.dot == write.dot for value in values)
                classified[write.sequence] = _Entry(key, is_value or not supersedes(context_after(values), write))
        return classified
