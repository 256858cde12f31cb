"""Detects updates that were lost to a concurrent deletion.

A subject's existence and its values are stored under different keys. A deletion therefore does not conflict with a
concurrent update: both are applied, and the update would be silently lost.

To prevent this, a deletion lists the values that its writer had seen. Every controller tracks the deleted subjects that
have other values (`FederationState.lost_changes`), and `federation.writes.lost_changes` turns them into conflicts.
"""

from collections.abc import Callable, Mapping

from federation.events.aspects import DECLARED, EXISTENCE
from federation.events.causality import CausalContext, covers, join
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin, StreamId
from federation.events.merge import Siblings
from federation.fields.stamps import list_changes
from souverix.internal.v1 import aspect_pb2, event_pb2
from souverix.manual_changes import OWNER_LABEL

#: Aspects whose updates can be lost to a deletion: all that can conflict, except existence and placement. For any one
#: subject they must be in the same lane, because a deletion records one sequence number per writer.
VALUE_ASPECTS = tuple(
    sorted(
        aspect
        for aspect in DECLARED
        if aspect.options.deletion not in (aspect_pb2.DELETION_UNSPECIFIED, aspect_pb2.DELETION_EXEMPT)
    )
)


#: Aspects that controllers also write automatically from node reports. An automatic write is not a user's update, and
#: must not resurrect a deleted node.
_AUTOMATIC_ASPECTS = frozenset(
    aspect for aspect in DECLARED if aspect.options.deletion == aspect_pb2.DELETION_CONFLICTS_WITH_CLIENTS
)


def deletion_context(
    siblings: Callable[[Key], Siblings], received: Callable[[StreamId], int], domain: str, subject: str
) -> CausalContext:
    """Returns the causal context for deleting a resource, which covers all of its current values.

    `siblings` returns the concurrent values of a key, and `received` the length of a stream. A value's citation of an
    event that has not been received could be forged, and would hide concurrent updates, so it is not inherited.
    """
    writes = (write for aspect in VALUE_ASPECTS for write in siblings(Key(domain, subject, aspect)))

    def limit_context(write: Write) -> CausalContext:
        return tuple(
            Dot(origin, min(sequence, received(StreamId(domain, origin, write.aspect.lane))))
            for origin, sequence in write.context
        )

    return join((limit_context(write), write.dot) for write in writes)


def is_deleted(aspects: Mapping[Aspect, Siblings]) -> bool:
    """Returns whether a resource has been deleted, and no concurrent write says that it exists."""
    existence = aspects.get(EXISTENCE, ())
    for write in existence:
        if write.unchecked_body().exists:
            return False
    return bool(existence)


def find_lost_values(aspects: Mapping[Aspect, Siblings]) -> list[Write]:
    """Returns the updates to a deleted resource that were concurrent with its deletion.

    After a rollback, such an update can have the same origin as the deletion. A stamped write stands for its changes
    (see `federation.fields.stamps`), so a write that only repeats the deleted value, or labels its owner, is no update.
    """
    if not is_deleted(aspects):
        return []
    deletion_contexts = [_decode_deletion_context(write.event()) for write in aspects[EXISTENCE]]

    def is_lost(write: Write) -> bool:
        return not any(covers(context, write.dot) for context in deletion_contexts)

    return [
        change
        for aspect in VALUE_ASPECTS
        for write in filter(is_lost, aspects.get(aspect, ()))
        for change in list_changes(write, ignored=("labels", OWNER_LABEL))
        if is_lost(change) and not _is_automatic(change)
    ]


def _is_automatic(write: Write) -> bool:
    return write.aspect in _AUTOMATIC_ASPECTS and write.principal.startswith("controller:")


def _decode_deletion_context(deletion: event_pb2.Event) -> CausalContext:
    return tuple(Dot(Origin(dot.controller, dot.incarnation), dot.sequence) for dot in deletion.deletes)
