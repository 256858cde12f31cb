"""Prepares the summaries for one answer: of all nodes or of those of a filter, now or at a past time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from controller.auth.authorizer import DomainVisibility
from controller.features.nodes.clusters import Members, members_of
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.domain_summaries import (
    DomainSummaries,
    DomainTree,
    OldestReports,
    SummaryCache,
)
from controller.readmodel.subset import build_subset
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.past import conflicts_at
from controller.rpc.scopes import retired_since
from controller.rpc.selection import NodeSelection, select_nodes


class Summaries:
    """The summaries of one replica. Its methods raise what `select_nodes` raises."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._cache: SummaryCache = {}

    async def present(
        self, request: Any, domains: Sequence[str], sees: DomainVisibility
    ) -> DomainSummaries:
        """Returns the summaries of some domains."""
        replica, nodes = self._replica, self._replica.nodes
        await nodes.caught_up()
        clusters = await self._clusters(domains, nodes.tree, sees)
        summaries = DomainSummaries(
            nodes.columns,
            nodes.oldest_reports,
            nodes.tree,
            current_freshness(replica),
            self._cache,
            Counter(key.domain for key in replica.state.conflicts.open_keys),
            replica.connectivity.waiting(),
        )
        if not clusters and not getattr(request, "node_filter", ""):
            return summaries
        selection = await select_nodes(replica, request, _within(domains, nodes.tree, clusters))
        return await _counted(summaries, request, selection, clusters)

    async def past(
        self, request: Any, domains: Sequence[str], sees: DomainVisibility, freshness: Freshness
    ) -> DomainSummaries:
        """Returns the summaries of some domains at the `as_of_time` of a request. `freshness` is of that time."""
        replica = self._replica
        tree = DomainTree(replica.state, retired_since(replica.state, request))
        clusters = await self._clusters(domains, tree, sees)
        selection = await select_nodes(replica, request, _within(domains, tree, clusters))
        facts = await conflicts_at(replica, lambda _: True, freshness.now_ms)
        conflicts = Counter(key.domain for key in facts.conflicts.open_keys)
        columns = selection.columns
        if clusters:  # The links to the controllers of the members count, too.
            freshness = selection.freshness
        summaries = DomainSummaries(
            columns, OldestReports(columns), tree, freshness, {}, conflicts, {}
        )
        return await _counted(summaries, request, selection, clusters)

    async def _clusters(
        self, domains: Sequence[str], tree: DomainTree, sees: DomainVisibility
    ) -> dict[str, Members]:
        """Returns the members of those domains that have some."""
        clusters = {}
        for domain in filter(self._replica.nodes.graph.edges().memberships, domains):
            members = await members_of(self._replica, tree.subtree(domain), sees)
            if members.domains:
                clusters[domain] = members
        return clusters


def _within(domains: Sequence[str], tree: DomainTree, clusters: dict[str, Members]) -> list[str]:
    """Returns the domains whose nodes are counted."""
    below = {each for domain in domains for each in tree.subtree(domain)}
    return sorted(below.union(*(each.domains for each in clusters.values())))


async def _counted(
    summaries: DomainSummaries, request: Any, selection: NodeSelection, clusters: dict[str, Members]
) -> DomainSummaries:
    """Adds what the totals of whole domains do not tell."""
    columns, mask, by_cluster = selection.columns, selection.mask, {}
    for cluster, members in clusters.items():
        within = members.mask(columns) | columns.in_domains(set(summaries.tree.subtree(cluster)))
        by_cluster[cluster] = await build_subset(columns, within[: len(mask)] & mask)
    if getattr(request, "node_filter", ""):
        nodes = await build_subset(columns, mask)
        summaries = replace(
            summaries, columns=nodes, oldest=OldestReports(nodes), cache={}, waiting={}
        )
    domains = {each: _within([each], summaries.tree, {each: clusters[each]}) for each in clusters}
    return replace(summaries, clusters=by_cluster, cluster_domains=domains)
