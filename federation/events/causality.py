"""Contexts: which events of a key a writer had seen.

They give the exact happened-before order without clocks.

A context is a sorted tuple of dots, at most one per origin. These are dotted version vectors (Preguiça et al., 2010;
Almeida et al., 2014), kept per key. In practice they have two or three entries. They are never pruned.
"""

from __future__ import annotations

from collections.abc import Iterable

from federation.events.identifiers import Dot, Origin

Context = tuple[Dot, ...]

EMPTY: Context = ()


def covers(context: Context, dot: Dot) -> bool:
    """Tells whether the writer with this context had seen the event."""
    return has_seen(context, dot.origin, dot.sequence)


def has_seen(context: Context, origin: Origin, number: int) -> bool:
    """Like `covers`, with the origin and number of the event as separate arguments."""
    for seen, sequence in context:
        if seen == origin:
            return number <= sequence
    return False


def join(seen: Iterable[tuple[Context, Dot]]) -> Context:
    """Returns the context of a write whose writer has seen these events.

    For each origin, it is the highest number in their contexts and their own dots.
    """
    highest: dict[tuple[str, int], int] = {}
    for context, dot in seen:
        for origin, sequence in (*context, dot):
            if highest.get(origin, 0) < sequence:
                highest[origin] = sequence
    return tuple(sorted(Dot(origin, sequence) for origin, sequence in highest.items()))  # type: ignore[arg-type]


def meet(left: Context, right: Context) -> Context:
    """Returns the context of the events that both writers had seen."""
    seen = dict(right)
    return tuple(
        Dot(origin, min(number, seen[origin])) for origin, number in left if origin in seen
    )
