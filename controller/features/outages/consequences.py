"""Finds the consequences of an outage: conflicts, unconfirmed writes and undelivered commands."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping

from controller.features.conflicts.messages import build_conflict_message
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.commands.delivery import DeliveryState, DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key, get_delivery_state
from controller.rpc.paging import PageBudget
from federation.events.aspects import COMMAND, CONFLICT
from federation.events.identifiers import Key, Origin, StreamId
from federation.state.state import FederationState
from souverix.v1 import outage_pb2

#: Maximum number of entries in each list. The conflict, node and command list RPCs return the complete data.
MAX_LISTED = 100

#: Number of items to examine before yielding to the event loop (about a millisecond of work).
SLICE_ITEMS = 256

_UNDELIVERED_STATES = {"pending", "dispatched", "expired", "indeterminate"}


async def add_consequences(
    reply: outage_pb2.ExplainOutageResponse,
    state: FederationState,
    event_ranges: Mapping[StreamId, range],
    budget: PageBudget,
) -> None:
    """Adds an outage's consequences to its report, and records a gap for each list that is truncated.

    Args:
        reply: The report to fill.
        state: The replicated state.
        event_ranges: The sequence numbers of the outage's events, by stream.
        budget: The page's size budget, which limits the number of conflicts included.
    """
    consequences = reply.consequences
    consequences.SetInParent()
    conflicts = await find_conflicts(state, event_ranges)
    for conflict_id, _ in conflicts[:MAX_LISTED]:
        if not budget.try_add(conflict := build_conflict_message(state, conflict_id)):
            break
        consequences.conflicts.append(conflict)
    unconfirmed_resources = {name async for _, name in iter_unconfirmed(state, event_ranges)}
    consequences.unconfirmed_resources.extend(sorted(unconfirmed_resources)[:MAX_LISTED])
    commands = [command async for command in _find_undelivered_commands(state, event_ranges)]
    consequences.undelivered_commands.extend(commands[:MAX_LISTED])
    for noun, listed_count, total in (
        ("conflicts", len(consequences.conflicts), len(conflicts)),
        ("unconfirmed resources", MAX_LISTED, len(unconfirmed_resources)),
        ("undelivered commands", MAX_LISTED, len(commands)),
    ):
        if listed_count < total:
            reply.gaps.append(f"only {listed_count} of {total} {noun} are shown")


async def iter_unconfirmed(
    state: FederationState, event_ranges: Mapping[StreamId, range]
) -> AsyncIterator[tuple[StreamId, str]]:
    """Yields the stream and the resource name of each unconfirmed write among `event_ranges`."""
    for stream, sequences in event_ranges.items():
        async for key, sequence in _iterate_cooperatively(state.confirmations.unconfirmed.get(stream, {}).items()):
            if sequence in sequences:
                yield stream, audit_resource_name(key.domain, key.subject)


async def find_conflicts(state: FederationState, event_ranges: Mapping[StreamId, range]) -> list[tuple[str, Key]]:
    """Returns the IDs and keys of the conflicts that involve any of `event_ranges`, open ones first and merges last."""
    matches = []
    async for conflict_id, (key, write) in _iterate_cooperatively(state.conflicts.recorded.items()):
        record = write.body_as(CONFLICT)
        if any(
            _contains_event(event_ranges, key, Origin(sibling.controller, sibling.incarnation), sibling.sequence)
            for sibling in record.siblings
        ):
            matches.append((state.conflicts.open_keys.get(key) != conflict_id, record.merged, conflict_id, key))
    return [(conflict_id, key) for *_, conflict_id, key in sorted(matches)]


async def _find_undelivered_commands(
    state: FederationState, event_ranges: Mapping[StreamId, range]
) -> AsyncIterator[outage_pb2.UndeliveredCommand]:
    for domain in sorted({stream.domain for stream in event_ranges}):
        async for subject in _iterate_cooperatively(state.iter_subjects(domain, "commands")):
            key = Key(domain, subject, COMMAND)
            write = state.winner(key)
            if write is None or not _contains_event(event_ranges, key, write.origin, write.sequence):
                continue
            command, counts = write.body(), Counter[str]()
            async for node in _iterate_cooperatively(command.nodes):
                delivery = get_delivery_key(DeliveryTarget(domain, command.command_id, node))
                counts[DeliveryState(get_delivery_state(state, delivery)).name.lower()] += 1
            if counts.keys() & _UNDELIVERED_STATES:
                yield outage_pb2.UndeliveredCommand(name=subject, domain=domain, deliveries=counts)


def _contains_event(event_ranges: Mapping[StreamId, range], key: Key, origin: Origin, sequence: int) -> bool:
    return sequence in event_ranges.get(StreamId(key.domain, origin, key.aspect.lane), ())


async def _iterate_cooperatively[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterates over a copy of `items`, periodically yielding to other tasks, which may modify the original."""
    for index, item in enumerate(list(items)):
        if index % SLICE_ITEMS == 0:
            await asyncio.sleep(0)
        yield item
