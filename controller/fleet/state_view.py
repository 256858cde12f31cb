"""Helpers for reading the replicated state: current values, a node's home domain, existence, etags and timestamps.

They work on both the committed state and uncommitted proposals.
"""

import functools
import hashlib
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Any, NamedTuple, Protocol

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from federation.events.aspects import EXISTENCE
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, as_key
from federation.events.merge import Siblings, pick_winner
from federation.fields.join import merge_fields
from federation.fields.values import conflicting_writes, is_concurrent, read_value
from federation.rules.authority import AuthorityTable
from federation.rules.streams import get_own_stream
from federation.state.backlog_holds import BacklogHold
from federation.state.conflicts import ConflictLedger
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.node_chains import find_placement_chains
from souverix.internal.v1 import event_pb2

#: Length of an etag in hexadecimal digits, the same as in `federation/`.
ETAG_DIGITS = 20

#: Size of the cache of decoded existence events, which every node RPC reads. It is keyed by the immutable event bytes
#: and matches the number of nodes that the store keeps in memory. An entry takes about 700 bytes.
EXISTENCE_CACHE_SIZE = 20_000


class StateView(Protocol):
    """Read access to the replicated state. Implemented by `FederationState`, `Proposal` and `StateScan`."""

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """Returns the concurrent values of a key: the writes that no other write supersedes."""

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write of a key, or None if the key was never written."""


class Winners(Protocol):
    """A subject's winning writes by aspect. Describes a dict whose value type depends on the key."""

    def get[B](self, aspect: Aspect[B], /) -> Write[B] | None:
        """Returns the winning write for an aspect, or None."""

    def items(self) -> Iterable[tuple[Aspect, Write]]:
        """Returns all aspects with their writes."""

    def __getitem__[B](self, aspect: Aspect[B], /) -> Write[B]: ...


class Bodies(Protocol):
    """A subject's current values by aspect. Describes a dict whose value type depends on the key."""

    def get[B](self, aspect: Aspect[B], /) -> B | None:
        """Returns the value of an aspect, or None."""

    def __getitem__[B](self, aspect: Aspect[B], /) -> B: ...

    def __contains__(self, aspect: object, /) -> bool: ...


class NodePlacement(NamedTuple):
    """The domain that a node currently belongs to, according to its placement records."""

    domain: str
    epoch: int
    #: True if several domains claim the node, because two controllers moved it during a partition.
    disputed: bool = False


def committed_state(state_view: StateView) -> FederationState:
    """Returns the committed state on which `state_view` is based."""
    return state_view if isinstance(state_view, FederationState) else state_view.state  # type: ignore[attr-defined]


def get_authority_table(state_view: StateView) -> AuthorityTable:
    """Returns the authority table. For a point-in-time view, returns the table as of that time."""
    if isinstance(state_view, FederationState):
        return state_view.authority
    table: AuthorityTable = getattr(state_view, "authority", committed_state(state_view).authority)
    return table


def get_conflict_ledger(state_view: StateView) -> ConflictLedger:
    """Returns the conflict ledger. For a point-in-time view, returns the ledger as of that time."""
    ledger: ConflictLedger = getattr(state_view, "conflicts", committed_state(state_view).conflicts)
    return ledger


def get_subject_domains(state_view: StateView, subject: str) -> list[str]:
    """Returns the domains that have events for a subject, excluding the domains of any other node with the same ID."""
    state = committed_state(state_view)
    domains = state.table.find_domains(subject)
    if len(domains) < 2 or not subject.startswith("nodes/"):
        return list(domains)
    chains = find_placement_chains(state, state, subject, domains)
    return list(chains[0].domains if chains else domains)


def find_node_placement(
    state_view: StateView, subject: str, within: str = "", *, lived_in: str = ""
) -> NodePlacement | None:
    """Returns a node's home domain, or None if it is unknown (see `federation.writes.node_chains`).

    If several nodes share an ID, the node that owns the ID is selected by default.

    Args:
        state_view: The replicated state.
        subject: The node's subject, "nodes/{id}".
        within: If set, prefer a node in this domain's subtree, even if it has no committed event there yet.
        lived_in: If set, select a node that belongs or once belonged to this domain.
    """
    state = committed_state(state_view)
    domains = state.domains_of_subject.get(subject, ())
    if within and within not in domains:
        domains = (*domains, within)
    for chain in find_placement_chains(state, state_view, subject, domains, within):
        if not lived_in or lived_in in chain.domains:
            return NodePlacement(chain.home_domain, chain.epoch, chain.claims > 1) if chain.home_domain else None
    return None


def forwarded_from(state: FederationState, via: Sequence[str]) -> str:
    """Returns the domain in whose subtree a forwarded request's IDs are resolved, or an empty string.

    `via` lists the controllers that forwarded the request.
    """
    return (state.authority.find_domain_served_by(via[0]) or "") if via else ""


def get_resource_name(domain: str, subject: str) -> str:
    """Returns the resource name "domains/{domain}/{subject}"."""
    return f"domains/{domain}/{subject}"


def exists(state_view: StateView, domain: str, subject: str) -> bool:
    """Returns whether a subject exists in a domain. Always false if the domain is retired."""
    winner = state_view.winner(as_key((domain, subject, EXISTENCE)))
    return winner is not None and _decode_existence(winner.raw) and not is_retired(state_view, domain)


def is_retired(state_view: StateView, domain: str) -> bool:
    """Returns whether a domain is retired, or was retired at the time of a point-in-time view."""
    return (
        domain in committed_state(state_view).authority.retired
        and domain not in get_authority_table(state_view).records
    )


@functools.lru_cache(maxsize=EXISTENCE_CACHE_SIZE)
def _decode_existence(raw: bytes) -> bool:
    """Decodes an existence event and returns its `exists` flag."""
    return event_pb2.Event.FromString(raw).existence.exists


def get_siblings_by_key(
    state_view: StateView, domain: str, subject: str, aspects: Iterable[Aspect]
) -> list[tuple[Key, Siblings]]:
    """Returns the key and concurrent values of each of a subject's `aspects`. Unwritten aspects have no values."""
    # Whole nodes are read very often, so fetch all aspects with a single lookup where possible.
    in_memory = None
    if isinstance(state_view, StateScan):
        in_memory = state_view.aspects(domain, subject)
    elif isinstance(state_view, FederationState):
        in_memory = state_view.table.get_if_hot(domain, subject)
    if in_memory is not None:
        return [(as_key((domain, subject, aspect)), in_memory.get(aspect, ())) for aspect in aspects]
    siblings = state_view.siblings
    return [(key := as_key((domain, subject, aspect)), siblings(key)) for aspect in aspects]


def compute_resource_etag(state_view: StateView, values: Sequence[tuple[Key, Siblings]]) -> str:
    """Computes an etag from each aspect's concurrent values and their winners."""
    (domain, subject, _), _ = values[0]
    parts = []
    for key, siblings in values:
        aspect = key.aspect
        if len(siblings) == 1 and not siblings[0].has_overruled:
            (controller, incarnation), sequence = siblings[0].origin, siblings[0].sequence
            parts.append(f"{aspect};{controller}/{incarnation}/{sequence}")
            continue
        parts.append(aspect)
        if siblings:
            parts.extend(sorted(map(_get_event_id, siblings)))
            rank = committed_state(state_view).rank
            parts.append(_get_event_id(pick_winner(key, siblings, rank)))
            if merge := merge_fields(key, siblings, rank):
                parts.extend(_get_event_id(conflict.winner) for conflict in merge.conflicts if conflict.winner)
    text = f"{domain}/{subject}:{';'.join(parts)}"
    return hashlib.sha256(text.encode()).hexdigest()[:ETAG_DIGITS]


def _get_event_id(write: Write) -> str:
    return f"{write.origin.controller}/{write.origin.incarnation}/{write.sequence}"


def find_conflicted_aspects(state_view: StateView, values: Sequence[tuple[Key, Siblings]]) -> list[str]:
    """Returns the aspects that have conflicting values."""
    rank = committed_state(state_view).rank
    return [
        key.aspect for key, siblings in values if is_concurrent(siblings) and conflicting_writes(key, siblings, rank)
    ]


def find_holds(state_view: StateView, keys: Iterable[Key]) -> set[BacklogHold]:
    """Returns the backlog holds that cover a current value of any of `keys`."""
    if not (holds := committed_state(state_view).backlog_holds):
        return set()
    return {
        hold for key in keys for write in state_view.siblings(key) for hold in holds if hold.covers(key.domain, write)
    }


def is_unconfirmed(state_view: StateView, domain: str, write: Write) -> bool:
    """Returns whether a write was made on behalf of the master-of-record and still awaits its confirmation."""
    return write.unconfirmed and not committed_state(state_view).confirmations.is_confirmed(domain, write)


def select_winners(state_view: StateView, values: Sequence[tuple[Key, Siblings]]) -> Winners:
    """Returns the winning write of every aspect that has a value."""
    rank = committed_state(state_view).rank
    winners: dict[Aspect, Any] = {
        key.aspect: read_value(key, siblings, rank) for key, siblings in filter(itemgetter(1), values)
    }
    return winners


def get_effective_time(state_view: StateView, key: Key, write: Write) -> Timestamp:
    """Returns the effective time of a write: its timestamp, capped as in `federation/state/timestamp_caps.py`."""
    return timestamp(get_effective_ms(state_view, key, write))


def get_effective_ms(state_view: StateView, key: Key, write: Write) -> int:
    """Returns the effective time of a write, in milliseconds since the epoch."""
    return hlc_to_ms(committed_state(state_view).effective_hlc(key, write))


def get_field_or_effective_ms(state_view: StateView, key: Key, write: Write, field: str) -> int:
    """Returns the timestamp in `field` of a write's body, in milliseconds since the epoch.

    If the field is unset, returns the effective time of `write`, which is stored under `key`.
    """
    field_ms = optional_ms(write.body(), field)
    return get_effective_ms(state_view, key, write) if field_ms is None else field_ms


def arrived_ms(state_view: StateView, key: Key, write: Write) -> int | None:
    """Returns when a write was committed locally, in milliseconds since the epoch, or None if it is uncommitted."""
    stream_state = committed_state(state_view).streams.get(get_own_stream(key.domain, write.origin, key.aspect))
    return stream_state.index.commit_time_ms(write.sequence) if stream_state is not None else None


def updated_ms(state_view: StateView, domain: str, subject: str, winners: Winners) -> int:
    """Returns the latest effective time among a subject's winning writes, in milliseconds since the epoch.

    `winners` must not be empty.
    """
    aspect, latest_write = max(winners.items(), key=lambda item: item[1].hlc)
    latest_ms = get_effective_ms(state_view, Key(domain, subject, aspect), latest_write)
    if latest_ms == hlc_to_ms(latest_write.hlc):
        return latest_ms
    return max(
        get_effective_ms(state_view, Key(domain, subject, written_aspect), write)
        for written_aspect, write in winners.items()
    )


def timestamp(wall_ms: int) -> Timestamp:
    """Converts milliseconds since the epoch to a protobuf `Timestamp`."""
    return Timestamp(seconds=wall_ms // 1000, nanos=wall_ms % 1000 * 1_000_000)


def optional_timestamp(wall_ms: int | None) -> Timestamp | None:
    """Like `timestamp`, but passes None through so that the field stays unset."""
    return None if wall_ms is None else timestamp(wall_ms)


def optional_ms(message: Message, field: str) -> int | None:
    """Returns a timestamp field in milliseconds since the epoch, or None if it is not set."""
    return getattr(message, field).ToMilliseconds() if message.HasField(field) else None


def set_time(field: Timestamp, wall_ms: int) -> None:
    """Sets a timestamp field to a time in milliseconds since the epoch."""
    field.seconds, field.nanos = wall_ms // 1000, wall_ms % 1000 * 1_000_000


def set_duration(field: Duration, milliseconds: int) -> None:
    """Sets a duration field. `milliseconds` must not be negative."""
    field.seconds, field.nanos = milliseconds // 1000, milliseconds % 1000 * 1_000_000


def summarize_names(names: Sequence[str], limit: int) -> str:
    """Joins the first `limit` names and summarises the rest, as in "a, b and 3 more"."""
    listed_names, omitted_count = ", ".join(names[:limit]), len(names) - limit
    return f"{listed_names} and {omitted_count} more" if omitted_count > 0 else listed_names
