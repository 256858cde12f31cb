"""Finds what has come of the events of an outage: conflicts, unconfirmed writes, undelivered commands."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import TypeVar

from controller.features.conflicts.api import build_conflict_message
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.commands.delivery import DeliveryState, DeliveryTarget
from controller.fleet.commands.messages import delivery_key, get_delivery_state
from controller.rpc.paging import PageBudget
from federation.events.aspects import COMMAND, CONFLICT
from federation.events.identifiers import Key, Origin, StreamId
from federation.state.state import FederationState
from souverix.v1 import outage_pb2

T = TypeVar("T")

#: Most entries of each list. The lists of conflicts, nodes and commands have all.
MAX_LISTED = 100

#: Items that are examined before other tasks may run: about a millisecond.
SLICE_ITEMS = 256

_UNDELIVERED = {"pending", "dispatched", "expired", "indeterminate"}


async def add_consequences(
    reply: outage_pb2.ExplainOutageResponse,
    state: FederationState,
    events: Mapping[StreamId, range],
    budget: PageBudget,
) -> None:
    """Adds the consequences of some events to a report, and a gap for each list that is cut."""
    shown = reply.consequences
    shown.SetInParent()
    conflicts = await _conflicts(state, events)
    for conflict_id in conflicts[:MAX_LISTED]:
        if not budget.try_add(conflict := build_conflict_message(state, conflict_id)):
            break
        shown.conflicts.append(conflict)
    unconfirmed = {
        audit_resource_name(key.domain, key.subject)
        for stream, numbers in events.items()
        async for key, number in _sliced(state.confirmations.waiting.get(stream, {}).items())
        if number in numbers
    }
    shown.unconfirmed_resources.extend(sorted(unconfirmed)[:MAX_LISTED])
    commands = [each async for each in _undelivered(state, events)]
    shown.undelivered_commands.extend(commands[:MAX_LISTED])
    for noun, listed, total in (
        ("conflicts", len(shown.conflicts), len(conflicts)),
        ("unconfirmed resources", MAX_LISTED, len(unconfirmed)),
        ("undelivered commands", MAX_LISTED, len(commands)),
    ):
        if listed < total:
            reply.gaps.append(f"only {listed} of {total} {noun} are shown")


async def _conflicts(state: FederationState, events: Mapping[StreamId, range]) -> list[str]:
    """Returns the ids of the conflicts that have one of the events as a value, the open ones first."""
    found = [
        (state.conflicts.open_keys.get(key) != conflict_id, conflict_id)
        async for conflict_id, (key, write) in _sliced(state.conflicts.recorded.items())
        if any(
            _is_among(events, key, Origin(each.controller, each.incarnation), each.sequence)
            for each in write.body_as(CONFLICT).siblings
        )
    ]
    return [conflict_id for _, conflict_id in sorted(found)]


async def _undelivered(
    state: FederationState, events: Mapping[StreamId, range]
) -> AsyncIterator[outage_pb2.UndeliveredCommand]:
    for domain in sorted({stream.domain for stream in events}):
        async for subject in _sliced(state.subjects_of(domain, "commands")):
            key = Key(domain, subject, COMMAND)
            write = state.winner(key)
            if write is None or not _is_among(events, key, write.origin, write.sequence):
                continue
            command, counts = write.body(), Counter[str]()
            async for node in _sliced(command.nodes):
                delivery = delivery_key(DeliveryTarget(domain, command.command_id, node))
                counts[DeliveryState(get_delivery_state(state, delivery)).name.lower()] += 1
            if counts.keys() & _UNDELIVERED:
                yield outage_pb2.UndeliveredCommand(name=subject, domain=domain, deliveries=counts)


def _is_among(events: Mapping[StreamId, range], key: Key, origin: Origin, number: int) -> bool:
    return number in events.get(StreamId(key.domain, origin, key.aspect.lane), ())


async def _sliced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yields from a copy, because the state changes while other tasks run."""
    for number, item in enumerate(list(items)):
        if number % SLICE_ITEMS == 0:
            await asyncio.sleep(0)
        yield item
