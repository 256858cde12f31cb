"""Computes a point-in-time view of the attention queue by running the current checks on historical state."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Condition
from controller.features.attention.items import ItemReader
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.scores import kind_weight
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.twin.node import find_node
from controller.replica.replica import Replica
from controller.rpc.history import compute_past_freshness, read_all_past_records
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect

#: Kinds that are based on live measurements, and so cannot be reconstructed from the event log.
UNKNOWN_KINDS = sorted(kind.number for kind in KINDS.values() if not kind.from_log)

#: Number of sources evaluated before yielding to the event loop (about 3 ms).
SOURCES_PER_SLICE = 16


async def build_historical_reader(replica: Replica, domains: Sequence[str], time_ms: int) -> ItemReader:
    """Builds a reader for the attention items that `domains` had at `time_ms`.

    Node counts cover only `domains`. Raises `ServiceError` or `LogError` if the historical state cannot be loaded.
    """
    settings = replica.config.attention
    state_view, weights = await read_all_past_records(replica, domains, time_ms), settings.weights()
    freshness = compute_past_freshness(replica, state_view, time_ms)
    node_counts = Counter[str]()

    def history(subject: str, aspect: Aspect) -> list[Write]:
        transitions = replica.histories.get_transitions(subject, aspect)
        return [write for write in transitions if hlc_to_ms(write.hlc) <= time_ms]

    def describe(source: str) -> Sequence[Condition]:
        return evaluator.evaluate(source)[1].conditions

    def count_nodes(counted_domains: Iterable[str]) -> int:
        return sum(node_counts[domain] for domain in counted_domains)

    def iter_node_sources() -> Iterator[str]:
        """Also fills `node_counts`, so these sources must be evaluated before the domain checks."""
        subjects = (replica.state.iter_subjects(domain, "nodes") for domain in domains)
        for subject in dict.fromkeys(chain.from_iterable(subjects)):
            if (node := find_node(state_view, subject)) is not None:
                node_counts[node.placement.domain] += 1
            yield subject

    evaluator = SourceEvaluator(state_view, history, settings.limits(), replica.config.controller.domain, count_nodes)
    evaluator.start_slice(time_ms)
    queue = AttentionQueue(describe, settings.group_threshold)
    all_sources = chain(iter_node_sources(), evaluator.iter_resource_sources(), evaluator.iter_domain_sources())
    for count, source in enumerate(all_sources, 1):
        name, result = evaluator.evaluate(source)
        queue.put(name, [condition for condition in result.conditions if kind_weight(weights, condition.kind) > 0])
        if count % SOURCES_PER_SLICE == 0:
            await asyncio.sleep(0)
    queue.refresh()
    return ItemReader(queue, weights, state_view, lambda: freshness)
