"""Loads the graph for a page, and answers the templates' questions about it."""

import asyncio
import json
from collections.abc import Mapping
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp
from markupsafe import Markup

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.pages.authority import AuthorityDetails, load_authority
from souverix.console.pages.graph.colours import Shade, create_colouring, draw_shades
from souverix.console.pages.graph.flows import Flows
from souverix.console.pages.graph.links import HEALTHS, TYPES, edge_health, edge_source
from souverix.console.pages.graph.state import COLOURS, OUTLINES, GraphState
from souverix.console.pages.graph.tree import Branch, FleetTree
from souverix.console.pages.rollouts import fetch_rollouts
from souverix.v1 import domain_pb2, graph_pb2, node_pb2

#: The number of rollouts, policies or trust domains to choose from. The URL accepts any other.
MAX_CHOICES = 24

#: The number of relationships, and of dependents per type, in the selection's details.
MAX_DETAIL_ROWS = 20

#: The number of domain levels that fit side by side, next to the node groups.
DOMAIN_COLUMNS = 2

#: A domain with more subdomains has them drawn beneath it.
MAX_SUBDOMAINS_BESIDE = 6


class StatusStyle(NamedTuple):
    """The label and badge class of a `DomainStatus`."""

    label: str
    tone: str = ""


_STATUSES: dict[int, StatusStyle] = {
    graph_pb2.DOMAIN_STATUS_DISCONNECTED: StatusStyle("out of contact", "warn"),
    graph_pb2.DOMAIN_STATUS_CONFLICTED: StatusStyle("open conflicts", "warn"),
    graph_pb2.DOMAIN_STATUS_UNHEALTHY: StatusStyle("unhealthy nodes", "bad"),
    graph_pb2.DOMAIN_STATUS_NODES_OFFLINE: StatusStyle("offline nodes", "warn"),
    graph_pb2.DOMAIN_STATUS_LAGGING: StatusStyle("lagging", "warn"),
    graph_pb2.DOMAIN_STATUS_DRIFTING: StatusStyle("drifting nodes", "warn"),
    graph_pb2.DOMAIN_STATUS_BETWEEN_SYNCS: StatusStyle("between syncs"),
    graph_pb2.DOMAIN_STATUS_HEALTHY: StatusStyle("healthy", "good"),
}

_UNHEALTHY = (node_pb2.RUNTIME_HEALTH_DEGRADED, node_pb2.RUNTIME_HEALTH_FAILED)

#: The vocabulary that the graph's templates need.
TEMPLATE_VALUES = {
    "COLOURS": COLOURS,
    "OUTLINES": OUTLINES,
    "HEALTHS": HEALTHS,
    "TYPES": TYPES,
    "MAX_DETAIL_ROWS": MAX_DETAIL_ROWS,
    "edge_health": edge_health,
}


class GraphView:
    """A graph with its colouring, boundary and selection."""

    def __init__(self, reply: graph_pb2.GetGroupedGraphResponse, state: GraphState) -> None:
        self.reply = reply
        self.tree = FleetTree(reply, state)
        #: The choices for the `rollout` and `boundary` parameters, with their labels.
        self.rollouts: Mapping[str, str] = {}
        self.boundaries: Mapping[str, str] = {}
        if state.outline == "trust":
            trust_domains = list(dict.fromkeys(self.tree.trust.values()))[:MAX_CHOICES]
            self.boundaries = {domain: domain for domain in trust_domains}
            state = state.with_default("boundary", next(iter(trust_domains), ""))
        self.state = state
        self.boundary_label = _format_boundary(state.boundary)
        self.url = state.url()
        self.colouring = create_colouring(state.colour, self.tree.root)
        self.selection = self.tree.find(state.selected)
        #: The authority details of the selected domain. None in a point-in-time view.
        self.authority: AuthorityDetails | None = None
        #: The branches that a failure of the selection would affect.
        self.affected = {self.tree.find(impact.vertex) for impact in reply.impacts}
        self._selected_rows = self._find_selected_rows()
        #: The relationships that start or end in the selection, worst first.
        self.connections = [edge for edge in self.tree.declared if self.is_selected_edge(edge)]
        self.flows = Flows(
            [branch.name for top in self.tree.tops for branch in top.walk()],
            sorted(self.tree.declared, key=lambda edge: not self.is_selected_edge(edge)),
        )

    def is_selected_edge(self, edge: graph_pb2.Edge) -> bool:
        """Returns whether a relationship starts or ends in the selection, or in a selected node's group."""
        return any(self.tree.find(end) in self._selected_rows for end in (edge_source(edge), edge.to))

    def is_beside_children(self, branch: Branch) -> bool:
        """Returns whether a branch's children are drawn to its right. Otherwise, they are indented beneath it."""
        is_wide = branch.entry.child_count > MAX_SUBDOMAINS_BESIDE
        return (
            branch.kind == "domain"
            and bool(branch.children)
            and branch.domain_levels <= DOMAIN_COLUMNS
            and not is_wide  # Full-width rows are shorter, so more siblings fit on the screen.
            and not self.flows.attaches_to(branch.name)  # Its children would be in the flow's way.
        )

    def starts_boundary(self, branch: Branch) -> bool:
        """Returns whether a branch lies entirely within the outlined boundary, while its parent does not."""
        return self._is_inside(branch) and not (branch.parent and self._is_inside(branch.parent))

    def count_selection(self) -> dict[str, dict[Shade, int]]:
        """Returns the selection's node counts in every colouring that has data."""
        return {
            colour: create_colouring(colour, self.tree.root).count_nodes(self.selection)
            for colour in COLOURS
            if self.selection and (colour != "rollout" or self.state.rollout)
        }

    def draw_bar(self, branch: Branch) -> Markup:
        """Draws a stacked bar of a branch's nodes by shade."""
        return draw_shades(self.colouring.count_nodes(branch))

    def is_counted_elsewhere(self, branch: Branch) -> bool:
        """Returns whether a domain's counts would repeat the page's headline, or add up the subdomains beside it."""
        has_subdomains = any(child.entry.vertex for child in branch.children)
        return self.state.colour == COLOURS[0] and (branch is self.tree.root or has_subdomains)

    @staticmethod
    def has_uncounted_conflicts(branch: Branch) -> bool:
        """Returns whether a domain has open conflicts beyond those that the subdomains beside it show."""
        return branch.entry.domain.summary.open_conflict_count > sum(
            child.entry.domain.summary.open_conflict_count + child.entry.group.summary.open_conflict_count
            for child in branch.children
        )

    def shows_breakdown(self, branch: Branch) -> bool:
        """Returns whether to count a branch's nodes by shade. By default, only the innermost branches do."""
        return self.state.colour != COLOURS[0] or not (branch.children and branch.entry.vertex)

    @staticmethod
    def status(branch: Branch) -> StatusStyle:
        """Returns the worst status in the subtree of a domain or domain group."""
        if branch.entry.status == graph_pb2.DOMAIN_STATUS_HEALTHY and not branch.node_count:
            return StatusStyle("empty")
        return _STATUSES.get(branch.entry.status, StatusStyle("health unknown"))

    def hidden_problems(self, branch: Branch) -> list[StatusStyle]:
        """Returns the badges of a collapsed domain. A worse problem does not hide its unhealthy nodes."""
        worst = self._find_worst_hidden_problem(branch)
        problems = [worst] if worst else []
        unhealthy = _STATUSES[graph_pb2.DOMAIN_STATUS_UNHEALTHY]
        has_unhealthy_nodes = any(count.node_count for count in branch.nodes.healths if count.health in _UNHEALTHY)
        if has_unhealthy_nodes and not branch.entry.expanded and worst != unhealthy:
            problems.append(unhealthy)
        return problems

    def _find_worst_hidden_problem(self, branch: Branch) -> StatusStyle | None:
        """Returns the worst problem in a collapsed domain, unless the domain's card already shows it."""
        entry = branch.entry
        if entry.expanded or entry.status == graph_pb2.DOMAIN_STATUS_CONFLICTED:
            return None
        if entry.status == graph_pb2.DOMAIN_STATUS_DISCONNECTED:
            is_shown = entry.domain.HasField("unreachable_since_time") and not entry.domain.on_schedule
            return None if is_shown else StatusStyle("subdomain offline", "warn")
        status = self.status(branch)
        return status if status.tone in ("warn", "bad") else None

    @staticmethod
    def find_unusual_master(branch: Branch) -> str:
        """Returns a domain's master-of-record, unless that is its own controller or, without one, its parent's."""
        record = branch.entry.domain.authority.record
        inherited = branch.parent.entry.domain.authority.record.master_of_record if branch.parent else ""
        return "" if record.master_of_record == (record.controller or inherited) else record.master_of_record

    @staticmethod
    def describe_limited_autonomy(domain: domain_pb2.Domain) -> str:
        """Lists what a domain's controller may change while disconnected, or returns "" if it has no limits."""
        record = domain.authority.record
        flags = {
            "nodes": record.autonomy.can_operate_isolated,
            "policies": record.autonomy.can_modify_policies,
            "versions": record.autonomy.can_deploy_versions,
        }
        if all(flags.values()) or not (record.parent and (record.controller or record.awaits_controller)):
            return ""
        return ", ".join(subject for subject, is_allowed in flags.items() if is_allowed) or "none"

    def _find_selected_rows(self) -> set[Branch]:
        selection = self.selection
        if selection and selection.kind == "node":
            selection = selection.parent
        return set(selection.walk()) if selection else set()

    def _is_inside(self, branch: Branch) -> bool:
        if not self.state.boundary or branch.kind == "external":
            return False
        if self.state.outline == "policy":
            # A relay's counts exclude the nodes behind it.
            parts = branch.walk() if branch.kind == "relay" else [branch]
            return all(0 < part.node_count == part.vertex.matching_node_count for part in parts)
        if branch.kind == "domain":
            return self.state.boundary in branch.entry.domain.path
        return branch.parent is not None and self._is_inside(branch.parent)


async def load_graph(client: AsyncClient, domain: str, query: Mapping[str, str]) -> GraphView | None:
    """Loads the graph of a domain's subtree. Returns None if the domain did not exist at the requested time."""
    state, as_of_time = GraphState.from_query(query), parse_time(query.get("at", ""))
    rollouts, policies = await asyncio.gather(
        _list_rollouts(client, domain, state, as_of_time), _list_policies(client, domain, state, as_of_time)
    )
    state = state.with_default("rollout", next(iter(rollouts), ""))
    state = state.with_default("boundary", next(iter(policies), ""))
    reply = await client.call(_build_request(domain, state, as_of_time))
    if not reply.entries:
        return None
    graph = GraphView(reply, state)
    graph.rollouts, graph.boundaries = rollouts, policies or graph.boundaries
    if graph.selection and graph.selection.kind == "domain" and as_of_time is None:
        graph.authority = await load_authority(client, graph.selection.entry.domain.id)
    return graph


def _build_request(domain: str, state: GraphState, as_of_time: Timestamp | None) -> graph_pb2.GetGroupedGraphRequest:
    request = graph_pb2.GetGroupedGraphRequest(
        domain=domain,
        include_subtree=True,
        as_of_time=as_of_time,
        failing_vertex=state.selected,
        rollout=state.rollout,
        outline=graph_pb2.GraphOutline(expanded=state.expanded, collapsed=state.collapsed),
    )
    if state.selected:
        request.outline.revealed.append(state.selected)
    if state.boundary and state.outline == "policy":
        request.match_filter = f"policy_names:{json.dumps(state.boundary)}"
    elif state.boundary:
        request.outline.revealed.append(f"domains/{state.boundary}")
    return request


async def _list_rollouts(
    client: AsyncClient, domain: str, state: GraphState, as_of_time: Timestamp | None
) -> dict[str, str]:
    """Returns labels by name for the rollouts that can colour the graph, active ones first."""
    if state.colour != "rollout" or as_of_time is not None:
        return {}
    reply = await fetch_rollouts(client, domain, MAX_CHOICES)
    return {
        rollout.name: f"{rollout.domain}/{rollout.id}" for rollout in reply.rollouts if rollout.HasField("strategy")
    }


async def _list_policies(
    client: AsyncClient, domain: str, state: GraphState, as_of_time: Timestamp | None
) -> dict[str, str]:
    """Returns labels by name for the policies with the most nodes in the subtree.

    The names come from the nodes, because the user may not be allowed to list inherited policies.
    """
    if state.outline != "policy":
        return {}
    request = node_pb2.CountNodesRequest(
        domain=domain, include_subtree=True, group_by="policy_names", max_groups=MAX_CHOICES, as_of_time=as_of_time
    )
    reply = await client.call(request)
    return {group.value: _format_boundary(group.value) for group in reply.groups if group.value}


def _format_boundary(boundary: str) -> str:
    """Shortens a policy's resource name to "DOMAIN/ID". Returns a trust domain's ID unchanged."""
    return "/".join(boundary.split("/")[1::2]) or boundary
