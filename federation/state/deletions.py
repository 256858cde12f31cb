"""Finds the changes that were lost to a concurrent deletion.

Whether a subject exists and what its values are have different keys. So a deletion and a concurrent change do not
replace each other: both take effect, and the change is lost without a message.

A deletion therefore names the values that its writer had seen. Every controller notes the subjects with another value
(`State.lost_changes`). `federation.writes.lost_changes` makes each of them a conflict.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from federation.events.aspects import DECLARED, EXISTENCE
from federation.events.causality import Context, covers, join
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin
from federation.events.merge import Siblings
from souverix.internal.v1 import aspect_pb2, event_pb2

#: Values that are lost with their subject: all that can conflict, except the facts that say whether and where it is.
#: All values of one subject must be in one lane, because a deletion names one number per writer.
VALUES = tuple(
    sorted(
        aspect
        for aspect in DECLARED
        if aspect.options.deletion
        not in (aspect_pb2.DELETION_UNSPECIFIED, aspect_pb2.DELETION_EXEMPT)
    )
)


#: Values that controllers also write by themselves, from a node's reports. Such a write is nobody's change, and must
#: not bring a deleted node back.
_ALSO_AUTOMATIC = frozenset(
    aspect
    for aspect in DECLARED
    if aspect.options.deletion == aspect_pb2.DELETION_CONFLICTS_WITH_CLIENTS
)


def seen_values(siblings: Callable[[Key], Siblings], domain: str, subject: str) -> Context:
    """Returns which writes of a subject's values a deletion has seen. `siblings` looks up the values of a key."""
    writes = (write for aspect in VALUES for write in siblings(Key(domain, subject, aspect)))
    return join((write.context, write.dot) for write in writes)


def lost_values(aspects: Mapping[Aspect, Siblings]) -> list[Write]:
    """Returns the values of a subject that were lost, because no deletion of the subject had seen them."""
    deletions = aspects.get(EXISTENCE, ())
    if not deletions or any(write.body_as(EXISTENCE).exists for write in deletions):
        return []
    seen = [_deleted_by(write.event()) for write in deletions]
    return [
        write
        for aspect in VALUES
        for write in aspects.get(aspect, ())
        if not (_is_automatic(write) or any(covers(context, write.dot) for context in seen))
    ]


def _is_automatic(write: Write) -> bool:
    return write.aspect in _ALSO_AUTOMATIC and write.principal.startswith("controller:")


def _deleted_by(deletion: event_pb2.Event) -> Context:
    return tuple(
        Dot(Origin(dot.controller, dot.incarnation), dot.sequence) for dot in deletion.deletes
    )
