"""Finds the most severe condition in each domain's subtree, without building any domain's summary."""

import enum
from collections.abc import Iterable, Mapping

import numpy as np

from controller.fleet.connectivity.spectrum import Mode
from controller.readmodel.columns import Column
from controller.readmodel.domain_summaries import DomainSummaries
from souverix.v1.drift_pb2 import DRIFT_STATE_DRIFTING
from souverix.v1.lifecycle_pb2 import LIFECYCLE_PHASE_QUARANTINED
from souverix.v1.node_pb2 import RUNTIME_HEALTH_DEGRADED, RUNTIME_HEALTH_FAILED


class DomainStatus(enum.IntEnum):
    """The conditions of a domain, most severe first. Values match `souverix.v1.DomainStatus`."""

    DISCONNECTED = 1
    CONFLICTED = 2
    UNHEALTHY = 3
    NODES_OFFLINE = 4
    LAGGING = 5
    DRIFTING = 6
    BETWEEN_SYNCS = 7
    UNKNOWN = 8
    HEALTHY = 9

    @property
    def is_exception(self) -> bool:
        """Whether the status is a known problem."""
        return self <= DomainStatus.DRIFTING


def find_statuses(
    root: str, parents: Mapping[str, str], summaries: DomainSummaries, lagging: Iterable[str]
) -> dict[str, DomainStatus]:
    """Returns the status of each domain in a tree that is not healthy.

    Args:
        root: The topmost domain.
        parents: The parent of each other domain.
        summaries: The source of node counts, conflicts and reachability.
        lagging: The domains whose controller is connected but behind.
    """
    domains, freshness, totals = {root, *parents}, summaries.freshness, summaries.columns.totals
    names, count = summaries.columns.values["domain"].values, totals.count_by_domain

    def having(node_counts: Column) -> set[str]:
        return {names[code] for code in np.flatnonzero(node_counts).tolist()}

    unreachable = set(freshness.unreachable_domains(list(domains)))
    between_syncs = set(filter(freshness.is_between_syncs, unreachable))
    replaying = set(filter(freshness.measure_replay, unreachable - between_syncs))
    unhealthy = having(count("health", RUNTIME_HEALTH_DEGRADED, RUNTIME_HEALTH_FAILED))
    offline = having(count("mode", Mode.AUTONOMOUS, Mode.DISCONNECTED))
    conditions: dict[DomainStatus, Iterable[str]] = {
        DomainStatus.DISCONNECTED: unreachable - between_syncs - replaying,
        DomainStatus.CONFLICTED: summaries.conflicts,
        DomainStatus.UNHEALTHY: unhealthy | having(count("phase", LIFECYCLE_PHASE_QUARANTINED)),
        DomainStatus.NODES_OFFLINE: offline - unreachable,
        DomainStatus.LAGGING: replaying.union(lagging),
        DomainStatus.DRIFTING: having(count("drift_state", DRIFT_STATE_DRIFTING)),
        DomainStatus.BETWEEN_SYNCS: between_syncs,
        DomainStatus.UNKNOWN: having(totals.count_unconfirmed_by_domain("health")),
    }
    statuses: dict[str, DomainStatus] = {}
    for status, affected in conditions.items():
        for domain in domains.intersection(affected):
            ancestor = domain
            while ancestor not in statuses:
                statuses[ancestor] = status
                ancestor = parents.get(ancestor, root)
    return statuses
