"""Computes what needed attention at a past time, by the rules of the present, from the facts of that time."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Condition
from controller.features.attention.items import ItemReader
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.scores import weight_of
from controller.features.attention.sources import FactSources
from controller.replica.replica import Replica
from controller.rpc.past import all_records_at, freshness_at
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect

#: Kinds that follow from what a controller measured. Its log does not say when they existed.
UNKNOWN_KINDS = sorted(kind.number for kind in KINDS.values() if not kind.from_log)

#: Sources evaluated before other tasks may run. This takes about three milliseconds.
SOURCES_PER_SLICE = 16


async def past_reader(replica: Replica, domains: Sequence[str], time_ms: int) -> ItemReader:
    """Returns a reader of the items that some domains had at a past time. Raises `ServiceError` or `LogError`."""
    rules = replica.config.attention
    facts, weights = await all_records_at(replica, domains, time_ms), rules.weights()
    freshness = freshness_at(replica, facts, time_ms)

    def history(subject: str, aspect: Aspect) -> list[Write]:
        transitions = replica.histories.of(subject, aspect)
        return [write for write in transitions if hlc_to_ms(write.stamp) <= time_ms]

    def describe(source: str) -> Sequence[Condition]:
        return sources.evaluate(source)[1].conditions

    sources = FactSources(facts, history, rules.limits(), replica.config.controller.domain)
    sources.begin(time_ms)
    queue = AttentionQueue(describe, rules.group_threshold)
    nodes = (
        subject for domain in domains for subject in replica.state.subjects_of(domain, "nodes")
    )
    everything = chain(dict.fromkeys(nodes), sources.everything(), sources.of_authority())
    for number, source in enumerate(everything, 1):
        name, result = sources.evaluate(source)
        queue.put(name, [each for each in result.conditions if weight_of(weights, each.kind) > 0])
        if number % SOURCES_PER_SLICE == 0:
            await asyncio.sleep(0)
    queue.refresh()
    return ItemReader(queue, weights, facts, lambda: freshness)
