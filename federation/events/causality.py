"""Causal contexts, which record the earlier writes to a key that a writer had seen.

Contexts give the exact happened-before order without relying on clocks. A context is a sorted tuple of dots (origin and
sequence number), with at most one dot per origin. These are dotted version vectors (Preguiça et al., 2010; Almeida et
al., 2014), tracked per key. They typically have two or three entries and are never pruned.
"""

from collections.abc import Iterable

from federation.events.identifiers import Dot, Origin

CausalContext = tuple[Dot, ...]

EMPTY_CONTEXT: CausalContext = ()


def covers(context: CausalContext, dot: Dot) -> bool:
    """Returns whether `context` includes the event identified by `dot`."""
    return has_seen(context, dot.origin, dot.sequence)


def has_seen(context: CausalContext, origin: Origin, sequence: int) -> bool:
    """Like `covers`, but takes the event's origin and sequence number as separate arguments."""
    for seen_origin, seen_sequence in context:
        if seen_origin == origin:
            return sequence <= seen_sequence
    return False


def includes(context: CausalContext, other: CausalContext) -> bool:
    """Returns whether `context` covers every event that `other` covers."""
    # Like `has_seen`, use the first entry of a repeated origin.
    sequences = dict(reversed(context))
    return all(sequence <= sequences.get(origin, 0) for origin, sequence in other)


def join(events: Iterable[tuple[CausalContext, Dot]]) -> CausalContext:
    """Returns the causal context of a write that follows all the given events.

    The result contains the highest sequence number per origin across the events' contexts and dots.
    """
    max_sequences: dict[tuple[str, str], int] = {}
    for context, dot in events:
        for origin, sequence in (*context, dot):
            if max_sequences.get(origin, 0) < sequence:
                max_sequences[origin] = sequence
    return tuple(sorted(Dot(origin, sequence) for origin, sequence in max_sequences.items()))  # type: ignore[arg-type]


def meet(left: CausalContext, right: CausalContext) -> CausalContext:
    """Returns the intersection of two contexts, that is, the events that both writers had seen."""
    right_sequences = dict(right)
    return tuple(
        Dot(origin, min(sequence, right_sequences[origin])) for origin, sequence in left if origin in right_sequences
    )
