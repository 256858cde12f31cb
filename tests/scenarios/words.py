"""Formats a controller's state for scenario output."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from controller.features.peers.unapplied_batches import find_unapplied_batches
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, Origin, StreamId
from federation.events.merge import WIN_EXPLANATIONS, Siblings, find_win_reason, pick_winner
from federation.fields.values import conflicting_writes
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2

#: Aspect -> the one field of it that scripts write and show.
FIELDS = {
    "policy": "version",
    "desired_state": "target_version",
    "actual_state": "reported_version",
    "node_spec": "display_name",
    "existence": "exists",
    "placement": "domain",
}

#: The fields of some other aspects. For the rest, the name of the aspect is enough.
VALUES: dict[str, Callable[[Any], str]] = {
    "authority": lambda body: (
        f"master-of-record={body.master_of_record} term={body.term}"
        + (f" next={body.next_master}" if body.next_master else "")
    ),
    "key_grant": lambda body: f"key granted from incarnation {body.first_incarnation or 1} on",
    "timestamp_cap": lambda body: "timestamps capped",
    "confirmation": lambda body: f"confirmed up to event {body.sequence}",
    "conflict": lambda body: f"conflict of {len(body.siblings)} values recorded",
}


def events(stream: StreamId, first: int, last: int) -> str:
    """Describes events: domain, lane, numbers, and the writer if it is not the domain's own controller."""
    numbers = f"{first}-{last}" if first < last else str(last)
    by = "" if stream.origin == (stream.domain, "1") else f" by {writer(stream.origin)}"
    return f"{stream.domain}/{stream.lane.name.lower()} {numbers}{by}"


def events_in(batches: Iterable[event_pb2.EventBatch]) -> str:
    """Describes the events of batches."""
    return ", ".join(
        events(stream_from_message(batch.stream), batch.first_sequence, batch.signature.sequence) for batch in batches
    )


def writer(origin: Origin) -> str:
    """Returns the name of a controller, with its incarnation from the second one on."""
    return origin.controller + (f".{origin.incarnation}" if origin.incarnation > "1" else "")


def value(write: Write) -> str:
    """Describes a value and its writer."""
    aspect, body = write.aspect, write.body()
    if aspect in FIELDS:
        text = f"{FIELDS[aspect]}={getattr(body, FIELDS[aspect])}"
    else:
        text = VALUES[aspect](body) if aspect in VALUES else aspect.replace("_", " ")
    return f"{text} by {writer(write.origin)}"


def values(state: FederationState, key: Key, siblings: Siblings) -> str:
    """Describes the value in effect for a key, and why it wins over concurrent ones."""
    winner = pick_winner(key, siblings, state.rank)
    subject = winner.body().subject if key.aspect == "conflict" else key.subject
    text = f"{key.domain}/{subject}: {value(winner)}"
    if winner.unconfirmed:
        is_confirmed = state.confirmations.is_confirmed(key.domain, winner)
        text += ", confirmed" if is_confirmed else ", unconfirmed"
    for loser in conflicting_writes(key, siblings, state.rank)[1:]:
        reason = WIN_EXPLANATIONS[find_win_reason(state.rank(key, winner), state.rank(key, loser))]
        text += f"; wins over {value(loser)}: {reason}"
    return text


def records(state: FederationState) -> Iterator[tuple[object, tuple[str, object]]]:
    """Returns the identity, description and events of every record in a state, whether effective or not."""
    for key, siblings in state.table.items():
        yield key, (values(state, key, siblings), siblings)
    for batch in find_unapplied_batches(state):
        name = events(stream_from_message(batch.stream), batch.first_sequence, batch.last_sequence)
        yield batch.name, (f"{name}: no effect, {batch.reason}", None)
