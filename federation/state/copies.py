"""Traces the values that a move has copied back to their original writers.

The mover signs each copy, so a copy stays valid when a revocation voids its original.
"""

from collections.abc import Callable, Iterator

from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Dot, Key, Origin, StreamId
from federation.state.moves import COLLECTION
from federation.state.state import FederationState
from souverix.internal.v1 import aspect_pb2


def is_user_declared(aspect: Aspect) -> bool:
    """Returns whether users write an aspect, and can therefore repeat or replace its values."""
    return aspect == EXISTENCE or (aspect != PLACEMENT and aspect.options.merge == aspect_pb2.MERGE_BY_STRATEGY)


def iter_originals(state: FederationState, write: Write) -> Iterator[tuple[StreamId, int]]:
    """Yields the stream and sequence number of the event that `write` copies, then of that event's original, and so on.

    The trace ends at an original that is no longer a current value.
    """
    seen_domains = {""}
    copy: Write | None = write
    while copy is not None and (source := copy.event().moved_from).domain not in seen_domains:
        seen_domains.add(source.domain)
        dot = Dot(Origin(source.dot.controller, source.dot.incarnation), source.dot.sequence)
        yield StreamId(source.domain, dot.origin, write.aspect.lane), dot.sequence
        values = state.siblings(Key(source.domain, write.subject, write.aspect))
        copy = next((value for value in values if value.dot == dot), None)


def iter_writers(state: FederationState, write: Write) -> Iterator[str]:
    """Yields the controllers that signed `write` or its originals, including those of a recovered pruned value."""
    yield write.origin.controller
    yield from write.event().recovered_from
    for stream, sequence in iter_originals(state, write):
        yield stream.origin.controller
        for value in state.siblings(Key(stream.domain, write.subject, write.aspect)):
            if value.dot == (stream.origin, sequence):
                yield from value.event().recovered_from


def may_have_copies(state: FederationState, domain: str, subject: str) -> bool:
    """Returns whether a subject is a node that has moved, or another resource of a moved site. Reads only indexes."""
    if subject.startswith("nodes/"):
        return len(state.domains_of_subject.get(subject, ())) > 1
    return domain in state.domains_of_subject.get(f"{COLLECTION}/{domain}", ())


def iter_subjects_with_copies(state: FederationState) -> Iterator[tuple[str, str]]:
    """Yields the domain and name of each subject that `may_have_copies`."""
    for subject in list(state.table.shared_nodes):
        for domain in state.domains_of_subject[subject]:
            yield domain, subject
    for domain, collection in list(state.table.subjects):
        if collection != "nodes" and may_have_copies(state, domain, f"domains/{domain}"):
            for subject in list(state.iter_subjects(domain, collection)):
                yield domain, subject


def find_void_copies(
    state: FederationState, domain: str, subject: str, is_void: Callable[[StreamId, int], bool]
) -> list[Write]:
    """Returns a subject's declared values that are copies of void events.

    `is_void` is called with the stream and sequence number of each original. Of a deleted subject, only the deletion is
    considered, and of a node, only the values in its current domain.
    """
    placement = PLACEMENT.read(state, domain, subject)
    if domain not in state.authority.records or (placement and placement.domain != domain):
        return []
    existence = EXISTENCE.read(state, domain, subject)
    is_deleted = existence is not None and not existence.exists
    return [
        write
        for aspect, siblings in state.table.peek(domain, subject).items()
        if is_user_declared(aspect) and (aspect == EXISTENCE) == is_deleted
        for write in siblings
        if any(is_void(*original) for original in iter_originals(state, write))
    ]
