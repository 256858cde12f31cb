"""Finds the local writes that a forged causal context has superseded, so that their writer can repeat them.

A genuine context cites the sequence number of a write to its own key. For example, the zone's current value is its
event 7, so a writer that has seen the value cites exactly 7. A citation of event 50 was made up, by its writer or by a
predecessor. The zone then appends its value again (`federation.writes.repair`), which turns the loss into a conflict.

This holds only in the zone's current incarnation. In an earlier one, a restore may have lost event 50.
"""

from collections.abc import Mapping

from federation.events.aliases import find_alias
from federation.events.causality import covers
from federation.events.codec import Write
from federation.events.identifiers import Key, StreamId
from federation.events.merge import Siblings
from federation.rules.streams import StreamState


def is_cited(key: Key, superseded: Siblings, siblings: Siblings, streams: Mapping[StreamId, StreamState]) -> bool:
    """Returns whether one of `siblings` cites the last of a stream's `superseded` writes, or a discarded successor.

    A citation that was stored before the write was only a guess.
    """

    def get_stream(write: Write) -> StreamState:
        return streams[StreamId(key.domain, write.origin, key.aspect.lane)]

    def get_offset(write: Write) -> int:
        return get_stream(write).index.require_offset(write.sequence)

    last = max(superseded, key=lambda write: write.sequence)
    dots = {last.dot, find_alias(last)}
    return any(
        dot in dots or (dot.origin == last.origin and get_stream(last).has_skipped(dot.sequence))
        for sibling in siblings
        if get_offset(sibling) > get_offset(last)
        for dot in sibling.context
    )


class PreemptedWrites(dict[Key, Siblings]):
    """The local writes that must be repeated, by key."""

    def record_applied(self, key: Key, write: Write) -> None:
        """Forgets the writes that the local `write` repeats or supersedes."""
        pending = self.pop(key, ())
        if remaining := tuple(preempted for preempted in pending if not covers(write.context, preempted.dot)):
            self[key] = remaining

    def forget_before(self, incarnation: str) -> None:
        """Forgets the writes of the incarnations that have ended."""
        for key, writes in list(self.items()):
            if writes[0].origin.incarnation < incarnation:
                del self[key]
