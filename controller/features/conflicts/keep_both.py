"""Merges two values that carry no stamps, such as writes by release 0.1.0, for "Keep both".

Each value is stamped as an edit of the common base, and the automatic merge then combines the two edits. Both kinds of
merge therefore follow the same rules.
"""

from typing import Any

from federation.events.causality import CausalContext
from federation.events.codec import Write
from federation.events.identifiers import Key, Origin
from federation.events.incarnations import FIRST_INCARNATION
from federation.events.merge import Precedence, Weight
from federation.fields.join import FieldMerge, Join
from federation.fields.restamp import stamp_write
from souverix.internal.v1.event_pb2 import Event, FieldStamps


def merge_edits(key: Key, base: Any, left: Any, right: Any) -> FieldMerge | None:
    """Merges two edits of `base`. Returns None if a value has fields that this release does not know.

    The function uses no shared state, so it can run in a thread.
    """
    base_write = _build_write(key, "base", base, (), FieldStamps())
    edits = tuple(
        _build_write(key, name, body, (base_write.dot,), stamp_write(key, (base_write,), _rank_equally, body).stamps)
        for name, body in (("left", left), ("right", right))
    )
    join = Join.start(key, edits, _rank_equally, keeps_stamps=False)
    return join.build_merge() if join else None


def _build_write(key: Key, name: str, body: Any, context: CausalContext, stamps: FieldStamps) -> Write:
    raw = Event(stamps=stamps, **{key.aspect: body}).SerializeToString()
    return Write(Origin(name, FIRST_INCARNATION), 1, 0, key.subject, key.aspect, context, (), "", "", False, (), raw)


def _rank_equally(key: Key, write: Write) -> Precedence:
    """Precedence does not matter, because a merge that overrules a change is rejected."""
    return Precedence((), Weight.NORMAL, 0)
