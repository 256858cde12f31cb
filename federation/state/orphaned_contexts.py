"""Keeps the merge independent of the arrival order if a causal context omits what its predecessors cited.

A genuine context includes the contexts of the writes that it supersedes, so the merge can forget those writes. A forged
one need not. For example, B cites A, and C cites only B. If A arrived last, nothing would show that it is superseded.
B's context is therefore kept as an *orphaned context*, until a current value's context includes it.
"""

from __future__ import annotations

from federation.events.aliases import supersedes
from federation.events.causality import CausalContext, includes
from federation.events.codec import Write, aspect_by_name, context_from_messages, dot_to_message
from federation.events.identifiers import Key
from federation.events.merge import Siblings
from souverix.internal.v1 import snapshot_pb2


class OrphanedContexts(dict[Key, tuple[CausalContext, ...]]):
    """The orphaned contexts of each key that has any."""

    #: Increases with every change.
    change_count = 0

    def complete_merge(
        self, key: Key, previous: Siblings, write: Write, merged: Siblings
    ) -> Siblings:
        """Returns the values that no orphaned context supersedes, after `write` has turned `previous` into `merged`.

        Returns `previous` itself if nothing changes. A cycle of forged citations never removes a key's last values.
        """
        known = self.get(key, ())
        merged_dots = {each.dot for each in merged}
        dropped = [each.context for each in (*previous, write) if each.dot not in merged_dots]
        contexts = _find_orphans([*known, *dropped], merged)
        if contexts:
            superseded = [
                each for each in merged if any(supersedes(context, each) for context in contexts)
            ]
            if len(superseded) < len(merged):
                merged = tuple(each for each in merged if each not in superseded)
                contexts = _find_orphans(
                    [*contexts, *(each.context for each in superseded)], merged
                )
        if contexts != known:
            self.change_count += 1
            if contexts:
                self[key] = contexts
            else:
                del self[key]
        return previous if merged == previous else merged

    def serialize(self) -> bytes:
        """Returns the contexts for a checkpoint."""
        stored = snapshot_pb2.OrphanedContexts()
        for (domain, subject, aspect), contexts in self.items():
            for context in contexts:
                stored.contexts.add(
                    domain=domain,
                    subject=subject,
                    aspect=aspect,
                    context=map(dot_to_message, context),
                )
        return stored.SerializeToString()

    def restore(self, stored: snapshot_pb2.OrphanedContexts) -> None:
        """Restores the contexts from a checkpoint."""
        for entry in stored.contexts:
            key = Key(entry.domain, entry.subject, aspect_by_name(entry.aspect))
            self[key] = (*self.get(key, ()), context_from_messages(entry.context))


def _find_orphans(contexts: list[CausalContext], values: Siblings) -> tuple[CausalContext, ...]:
    return tuple(
        context
        for context in dict.fromkeys(contexts)
        if not any(includes(value.context, context) for value in values)
    )
