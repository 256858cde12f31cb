"""Reads facts: the current value of a key, the domain a node lives in, whether something exists, etags.

All functions work on the committed state and on a proposal that is not committed yet.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from federation.events.aspects import EXISTENCE
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect, B, Key, as_key
from federation.events.merge import Siblings, conflicting_writes, pick_winner
from federation.rules.authority import AuthorityTable
from federation.rules.streams import own_stream
from federation.state.conflicts import ConflictLedger
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.node_chains import chains_of
from souverix.internal.v1 import event_pb2

#: Length of an etag in hexadecimal digits, the same as in `federation/`.
ETAG_DIGITS = 20

#: Size of the cache for decoded existences. Every call about a node needs one. The key is the event's
#: bytes, which never change. There is room for as many nodes as the store keeps in memory; each takes about 700 bytes.
EXISTENCE_CACHE_SIZE = 20_000


class Facts(Protocol):
    """Read access to the values of keys. Implemented by `FederationState`, `Proposal` and `StateScan`."""

    def siblings(self, key: Key[B]) -> Siblings[B]:
        """Returns the concurrent values of a key: the writes that no other write supersedes."""

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write of a key, or None if the key was never written."""


class Winners(Protocol):
    """The winning writes of one subject by aspect: a dictionary, typed by its keys."""

    def get(self, aspect: Aspect[B], /) -> Write[B] | None:
        """Returns the write of an aspect, or None."""

    def items(self) -> Iterable[tuple[Aspect, Write]]:
        """Returns all aspects with their writes."""

    def __getitem__(self, aspect: Aspect[B], /) -> Write[B]: ...


class Bodies(Protocol):
    """The current values of one subject by aspect: a dictionary, typed by its keys."""

    def get(self, aspect: Aspect[B], /) -> B | None:
        """Returns the value of an aspect, or None."""

    def __getitem__(self, aspect: Aspect[B], /) -> B: ...

    def __contains__(self, aspect: object, /) -> bool: ...


class Home(NamedTuple):
    """The domain a node lives in, according to its placements."""

    domain: str
    epoch: int
    #: True if more than one domain claims the node: two controllers that could not reach each other have moved it.
    disputed: bool = False


def state_of(facts: Facts) -> FederationState:
    """Returns the committed state on which `facts` is based."""
    return facts if isinstance(facts, FederationState) else facts.state  # type: ignore[attr-defined]


def authority_in(facts: Facts) -> AuthorityTable:
    """Returns the authority records in force: for facts of a past time, those of that time."""
    if isinstance(facts, FederationState):
        return facts.authority
    table: AuthorityTable = getattr(facts, "authority", state_of(facts).authority)
    return table


def conflicts_in(facts: Facts) -> ConflictLedger:
    """Returns the recorded and the open conflicts: for facts of a past time, those of that time."""
    ledger: ConflictLedger = getattr(facts, "conflicts", state_of(facts).conflicts)
    return ledger


def domains_of(facts: Facts, subject: str) -> list[str]:
    """Returns the domains in which events about the subject are known, without those of another node with its id."""
    state = state_of(facts)
    domains = state.domains_of_subject.get(subject, ())
    if len(domains) < 2 or not subject.startswith("nodes/"):
        return list(domains)
    chains = chains_of(state, state, subject, domains)
    return list(chains[0].domains if chains else domains)


def home_of(facts: Facts, subject: str, within: str = "", *, lived_in: str = "") -> Home | None:
    """Returns the domain a node lives in, or None if that is not known here (see `federation.writes.node_chains`).

    Of several nodes with one id, this selects the id's owner, unless another one lives in the subtree `within`, or has
    `lived_in` a domain. The node may have no committed event in `within` yet.
    """
    state = state_of(facts)
    domains = state.domains_of_subject.get(subject, ())
    if within and within not in domains:
        domains = (*domains, within)
    for chain in chains_of(state, facts, subject, domains, within):
        if not lived_in or lived_in in chain.domains:
            return Home(chain.home, chain.epoch, chain.claims > 1) if chain.home else None
    return None


def forwarded_from(state: FederationState, via: Sequence[str]) -> str:
    """Returns the subtree in which the ids of a forwarded request are resolved, or an empty string. `via` lists the
    controllers that forwarded it.
    """
    return (state.authority.domain_served_by(via[0]) or "") if via else ""


def resource_name(domain: str, subject: str) -> str:
    """Returns the name of a resource of a domain, "domains/{domain}/{subject}"."""
    return f"domains/{domain}/{subject}"


def exists(facts: Facts, domain: str, subject: str) -> bool:
    """Tells whether the subject exists in the domain. Nothing exists in a retired one."""
    winner = facts.winner(as_key((domain, subject, EXISTENCE)))
    return winner is not None and _existence_in(winner.raw) and not is_retired(facts, domain)


def is_retired(facts: Facts, domain: str) -> bool:
    """Tells whether a domain is retired: for facts of a past time, whether it was then."""
    return domain in state_of(facts).authority.retired and domain not in authority_in(facts).records


@functools.lru_cache(maxsize=EXISTENCE_CACHE_SIZE)
def _existence_in(raw: bytes) -> bool:
    """Returns the value of an existence event."""
    return event_pb2.Event.FromString(raw).existence.exists


def siblings_by_key(
    facts: Facts, domain: str, subject: str, aspects: Iterable[Aspect]
) -> list[tuple[Key, Siblings]]:
    """Returns the concurrent values of each aspect; an empty tuple for an aspect that was never written."""
    keys = [as_key((domain, subject, aspect)) for aspect in aspects]
    # A shortcut past one look-up for each aspect: whole nodes are read all the time.
    in_memory = None
    if isinstance(facts, StateScan):
        in_memory = facts.aspects(domain, subject)
    elif isinstance(facts, FederationState):
        in_memory = facts.table.hot(domain, subject)
    if in_memory is not None:
        return [(key, in_memory.get(key.aspect, ())) for key in keys]
    siblings = facts.siblings
    return [(key, siblings(key)) for key in keys]


def digest_of(facts: Facts, values: Sequence[tuple[Key, Siblings]]) -> str:
    """Returns an etag: a digest of the concurrent values of each aspect, and of which one wins."""
    (domain, subject, _), _ = values[0]
    parts = []
    for key, siblings in values:
        aspect = key.aspect
        if len(siblings) == 1:
            (controller, incarnation), sequence = siblings[0].origin, siblings[0].sequence
            parts.append(f"{aspect};{controller}/{incarnation}/{sequence}")
            continue
        parts.append(aspect)
        if siblings:
            parts.extend(sorted(map(_event_id, siblings)))
            parts.append(_event_id(pick_winner(key, siblings, state_of(facts).rank)))
    text = f"{domain}/{subject}:{';'.join(parts)}"
    return hashlib.sha256(text.encode()).hexdigest()[:ETAG_DIGITS]


def _event_id(write: Write) -> str:
    return f"{write.origin.controller}/{write.origin.incarnation}/{write.sequence}"


def conflicted(facts: Facts, values: Sequence[tuple[Key, Siblings]]) -> list[str]:
    """Returns the aspects that have conflicting values."""
    rank = state_of(facts).rank
    return [
        key.aspect
        for key, siblings in values
        if len(siblings) > 1 and conflicting_writes(key, siblings, rank)
    ]


def is_unconfirmed(facts: Facts, domain: str, write: Write) -> bool:
    """Tells whether a write was made in place of the master-of-record, which has not confirmed it yet."""
    return write.unconfirmed and not state_of(facts).confirmations.is_confirmed(domain, write)


def winners_of(facts: Facts, values: Sequence[tuple[Key, Siblings]]) -> Winners:
    """Returns the winning write of each aspect that was ever written."""
    rank = state_of(facts).rank
    winners: dict[Aspect, Any] = {
        key.aspect: siblings[0] if len(siblings) == 1 else pick_winner(key, siblings, rank)
        for key, siblings in values
        if siblings
    }
    return winners


def effective_time(facts: Facts, key: Key, write: Write) -> Timestamp:
    """Returns the effective time of a write: its timestamp, limited by `federation/state/timestamp_caps.py`."""
    return timestamp(effective_ms(facts, key, write))


def effective_ms(facts: Facts, key: Key, write: Write) -> int:
    """Returns the effective time of a write, in milliseconds since the epoch."""
    return hlc_to_ms(state_of(facts).effective_stamp(key, write))


def stated_ms(facts: Facts, key: Key, write: Write, field: str) -> int:
    """Returns the time that a write states in a field, in milliseconds since the epoch, or else its effective time."""
    stated = optional_ms(write.body(), field)
    return effective_ms(facts, key, write) if stated is None else stated


def arrived_ms(facts: Facts, key: Key, write: Write) -> int | None:
    """Returns when a write was committed here, in milliseconds since the epoch, or None if it is not committed yet."""
    stream_state = state_of(facts).streams.get(own_stream(key.domain, write.origin, key.aspect))
    return stream_state.index.time_ms_of(write.sequence) if stream_state is not None else None


def updated_ms(facts: Facts, domain: str, subject: str, winners: Winners) -> int:
    """Returns the latest effective time of a subject's writes, in milliseconds since the epoch. `winners` holds the
    writes by aspect and must not be empty.
    """
    aspect, latest = max(winners.items(), key=lambda item: item[1].stamp)
    latest_ms = effective_ms(facts, Key(domain, subject, aspect), latest)
    if latest_ms == hlc_to_ms(latest.stamp):
        return latest_ms
    return max(effective_ms(facts, Key(domain, subject, a), w) for a, w in winners.items())


def timestamp(wall_ms: int) -> Timestamp:
    """Converts milliseconds since the epoch to a message."""
    return Timestamp(seconds=wall_ms // 1000, nanos=wall_ms % 1000 * 1_000_000)


def optional_timestamp(wall_ms: int | None) -> Timestamp | None:
    """Like `timestamp`. Returns None for None, which leaves a field unset."""
    return None if wall_ms is None else timestamp(wall_ms)


def optional_ms(message: Message, field: str) -> int | None:
    """Returns a timestamp field in milliseconds since the epoch, or None if it is not set."""
    return getattr(message, field).ToMilliseconds() if message.HasField(field) else None


def set_time(field: Timestamp, wall_ms: int) -> None:
    """Sets a timestamp field to a time in milliseconds since the epoch."""
    field.seconds, field.nanos = wall_ms // 1000, wall_ms % 1000 * 1_000_000


def set_span(field: Duration, milliseconds: int) -> None:
    """Sets a duration field. `milliseconds` must not be negative."""
    field.seconds, field.nanos = milliseconds // 1000, milliseconds % 1000 * 1_000_000


def some_of(names: Sequence[str], limit: int) -> str:
    """Joins the first `limit` names and counts the others: "a, b and 3 more"."""
    listed, remaining = ", ".join(names[:limit]), len(names) - limit
    return f"{listed} and {remaining} more" if remaining > 0 else listed
