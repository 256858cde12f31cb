"""Protects a controller's writes from a causal context that claims to supersede them in advance.

For example, a stolen region writes a policy that cites the zone's event 1,000,000,000. The root overwrites the policy
and inherits the citation, so revoking the region does not remove it. The merge would ignore all the zone's writes.

The zone therefore gives its writes to that key an *alias*: a second dot with a made-up origin, which the write lists in
its own context. A context supersedes such a write only if it covers both dots. Any writer that has seen the write
inherits the alias like any other dot, whereas a context that predates the alias cannot contain it.

    write     context                        siblings after the merge
    region:4  {zone:1000000000}              region:4
    zone:7    {region:4, zone:6, zone+a:7}   zone:7
    root:2    {region:4, zone:1000000000}    zone:7, root:2     A conflict, because the root had not seen zone:7.

`federation.state.preempted_writes` recovers the writes that the zone made before it saw the claim.
"""

import hashlib
from collections.abc import Iterable

from federation.events.causality import CausalContext, covers, has_seen
from federation.events.codec import Write
from federation.events.identifiers import Dot, Origin

#: Starts an alias's incarnation. No stream can have such an incarnation.
ALIAS_PREFIX = "+"

_NONCE_DIGITS = 16


def find_alias(write: Write) -> Dot | None:
    """Returns a write's alias, or None if it has none."""
    for dot in write.context:
        if dot.sequence == write.sequence and _is_alias_of(dot.origin, write.origin):
            return dot
    return None


def resolve_alias(origin: Origin) -> Origin:
    """Returns the origin that an alias stands for, or `origin` itself if it is not an alias."""
    writer = Origin(origin.controller, origin.incarnation[len(ALIAS_PREFIX) : -_NONCE_DIGITS - 1])
    return writer if _is_alias_of(origin, writer) else origin


def supersedes(context: CausalContext, write: Write) -> bool:
    """Returns whether a write with `context` supersedes `write`."""
    if not has_seen(context, write.origin, write.sequence):
        return False
    alias = find_alias(write)
    return alias is None or covers(context, alias)


def protect(
    context: CausalContext, dot: Dot, values: Iterable[Write], known: CausalContext, wall_ms: int
) -> CausalContext:
    """Returns a new write's context, with an alias if its writer's future has ever been claimed on this key.

    Args:
        context: The writes that the new write supersedes.
        dot: The new write's origin and sequence number.
        values: The key's current values. Those that `context` does not supersede remain concurrent.
        known: The dots of the key's current values, and of all contexts that still apply to the key.
        wall_ms: The current time, which makes a new alias harder to predict.
    """
    origin, sequence = dot
    own = [cited for cited in (*known, *context) if cited.origin == origin or _is_alias_of(cited.origin, origin)]
    claimed = {cited.origin for cited in own if cited.sequence >= sequence}
    aliases = {cited.origin for cited in own} - {origin} - claimed
    if not (claimed or aliases):
        return context
    nonce = hashlib.sha256(repr((dot, known, wall_ms)).encode()).hexdigest()[:_NONCE_DIGITS]
    new_alias = Origin(origin.controller, _get_prefix(origin) + nonce)
    sequences = {cited: min(last, sequence - 1) if cited in claimed else last for cited, last in context}
    for value in values:
        # The new write shares its alias with such a value, so a claim must not reach the value's own dot.
        if value.origin == origin and not supersedes(context, value):
            sequences[origin] = min(sequences.get(origin, 0), value.sequence - 1)
    sequences[min(aliases, default=new_alias)] = sequence
    return tuple(sorted(Dot(cited, last) for cited, last in sequences.items() if last))


def _get_prefix(origin: Origin) -> str:
    return f"{ALIAS_PREFIX}{origin.incarnation}+"


def _is_alias_of(alias: Origin, origin: Origin) -> bool:
    prefix = alias.incarnation[:-_NONCE_DIGITS]
    return alias.controller == origin.controller and prefix == _get_prefix(origin)
