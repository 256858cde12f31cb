"""Builds the domain summaries for a response, optionally with a node filter or at a point in time."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from controller.auth.authorizer import DomainVisibility
from controller.features.nodes.clusters import ClusterMembers, find_cluster_members
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.domain_summaries import DomainSummaries, DomainTree, OldestReports, SummaryCache
from controller.readmodel.subset import build_subset
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.history import read_past_conflicts
from controller.rpc.scopes import retired_since
from controller.rpc.selection import NodeSelection, select_nodes


class DomainSummaryBuilder:
    """Builds and caches domain summaries. Methods propagate errors from `select_nodes`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._cache: SummaryCache = {}

    async def build_current(
        self, request: Any, domains: Sequence[str], is_visible: DomainVisibility
    ) -> DomainSummaries:
        """Returns the current summaries of `domains`."""
        replica, nodes = self._replica, self._replica.nodes
        await nodes.catch_up()
        clusters = await self._find_cluster_members(domains, nodes.tree, is_visible)
        summaries = DomainSummaries(
            nodes.columns,
            nodes.oldest_reports,
            nodes.tree,
            get_current_freshness(replica),
            self._cache,
            Counter(key.domain for key in replica.state.conflicts.open_keys),
            replica.connectivity.get_backlog_by_domain(),
        )
        if not clusters and not getattr(request, "node_filter", ""):
            return summaries
        selection = await select_nodes(replica, request, _find_domains_to_count(domains, nodes.tree, clusters))
        return await _apply_selection(summaries, request, selection, clusters)

    async def build_historical(
        self, request: Any, domains: Sequence[str], is_visible: DomainVisibility, freshness: Freshness
    ) -> DomainSummaries:
        """Returns the summaries of `domains` at the request's `as_of_time`. `freshness` must be for the same time."""
        replica = self._replica
        tree = DomainTree(replica.state, retired_since(replica.state, request))
        clusters = await self._find_cluster_members(domains, tree, is_visible)
        selection = await select_nodes(replica, request, _find_domains_to_count(domains, tree, clusters))
        state_view = await read_past_conflicts(replica, lambda _: True, freshness.now_ms)
        conflicts = Counter(key.domain for key in state_view.conflicts.open_keys)
        columns = selection.columns
        if clusters:  # Freshness also depends on the controllers of the cluster members.
            freshness = selection.freshness
        summaries = DomainSummaries(columns, OldestReports(columns), tree, freshness, {}, conflicts, {})
        return await _apply_selection(summaries, request, selection, clusters)

    async def _find_cluster_members(
        self, domains: Sequence[str], tree: DomainTree, is_visible: DomainVisibility
    ) -> dict[str, ClusterMembers]:
        """Returns the cluster members by domain, omitting domains without members."""
        clusters = {}
        for domain in filter(self._replica.nodes.graph.edges().memberships, domains):
            members = await find_cluster_members(self._replica, tree.subtree(domain), is_visible)
            if members.domains:
                clusters[domain] = members
        return clusters


def _find_domains_to_count(domains: Sequence[str], tree: DomainTree, clusters: dict[str, ClusterMembers]) -> list[str]:
    """Returns the domains whose nodes are counted: the subtrees of `domains` and the domains of cluster members."""
    subtree_domains = {descendant for domain in domains for descendant in tree.subtree(domain)}
    return sorted(subtree_domains.union(*(members.domains for members in clusters.values())))


async def _apply_selection(
    summaries: DomainSummaries, request: Any, selection: NodeSelection, clusters: dict[str, ClusterMembers]
) -> DomainSummaries:
    """Adds cluster summaries and applies the node filter. Neither can be derived from per-domain totals."""
    columns, mask, by_cluster = selection.columns, selection.mask, {}
    for cluster, members in clusters.items():
        in_cluster = members.mask(columns) | columns.in_domains(set(summaries.tree.subtree(cluster)))
        by_cluster[cluster] = await build_subset(columns, in_cluster[: len(mask)] & mask)
    if getattr(request, "node_filter", ""):
        nodes = await build_subset(columns, mask)
        summaries = replace(summaries, columns=nodes, oldest=OldestReports(nodes), cache={}, backlogs={})
    domains = {
        cluster: _find_domains_to_count([cluster], summaries.tree, {cluster: clusters[cluster]}) for cluster in clusters
    }
    return replace(summaries, clusters=by_cluster, cluster_domains=domains)
