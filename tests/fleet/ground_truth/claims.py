"""Compares what a controller's public API claims with the truth.

An unlabelled claim must be true now, and a last known claim at the time that it carries. "Unknown" is never false, so a
fleet at rest must also stop giving that answer. This module imports only the API's messages from the product.
"""

import time
from collections.abc import Callable, Collection, Mapping

import grpc

from souverix.v1 import domain_pb2, node_pb2
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_LIVE
from souverix.v1.drift_pb2 import DELAY_REASON_HELD, DRIFT_STATE_IN_SPEC, DRIFT_STATE_UNKNOWN
from souverix.v1.node_pb2 import RUNTIME_HEALTH_FAILED, RUNTIME_HEALTH_OK
from tests.fleet.ground_truth.truth import MAX_LOAD, NodeState, Truth
from tools.lab.stubs import Stub

COMPONENT = "app"

#: How long a change of a node may go unnoticed: its controller's timeout, and that of a link which fails just then.
NODE_DETECTION_DELAY_S = 40.0

#: How long the loss of a controller may go unnoticed: one timeout for each of two links.
LINK_DETECTION_DELAY_S = 25.0

#: How much an `as of` time may overstate a controller's knowledge. It covers polling intervals.
AS_OF_TOLERANCE_S = 3.0

#: How much older than its value the time of a last known value may be. Unlike the opposite error, this one is safe.
AS_OF_UNDERSTATEMENT_S = 25.0


class FalseClaim(AssertionError):
    """The API has claimed something that is not true. The message starts with the kind of claim."""


class ClaimChecker:
    """Checks the answers of one replica. `observer` is the domain of its controller."""

    def __init__(self, truth: Truth, observer: str, api: Stub) -> None:
        self._truth, self._observer, self._api = truth, observer, api

    def check_claims(self) -> None:
        """Raises `FalseClaim` if a twin, list, filter, count or `as of` time is false."""
        nodes = self._list_nodes()
        for listed_node in nodes:
            self._check_node(listed_node)
            self._check_node(self._api.GetNode(node_pb2.GetNodeRequest(name=listed_node.name)).node)
        for node in self._list_nodes("mode = LIVE"):
            self._require_state("LIVE in a filter", node, None, _is_live)
        request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
        domains = self._api.ListDomains(request).domains
        for domain in domains:
            self._check_freshness(domain)
            subtree = {other.id for other in domains if domain.id in other.path}
            subtree_nodes = [node for node in nodes if node.domain in subtree]
            self._check_counts(domain, subtree_nodes)
            if domain.air_gap.HasField("last_sync_time"):
                self._check_air_gap(domain, subtree_nodes)

    def check_nothing_is_unknown(self, domains: Collection[str], homes: Mapping[str, str]) -> None:
        """Raises `FalseClaim` unless `domains` and their nodes are current. `homes` has each node's domain."""
        for domain in domains:
            self._require(self._can_read_current(domain), f"unknown at rest: domain {domain}")
        nodes = {node.id: node for node in self._list_nodes()}
        for node_id in (node_id for node_id, home in homes.items() if home in domains):
            node = nodes.get(node_id, node_pb2.Node())
            self._require(
                node.connectivity.link.mode == CONNECTIVITY_MODE_LIVE
                and not node.HasField("last_known_time")
                and not node.drift.HasField("gauge_time")
                and node.actual_state.runtime.health in (RUNTIME_HEALTH_OK, RUNTIME_HEALTH_FAILED)
                and node.drift.state != DRIFT_STATE_UNKNOWN,
                f"unknown at rest: {node_id}",
                node,
            )

    def _check_node(self, node: node_pb2.Node) -> None:
        connectivity = node.connectivity
        if connectivity.link.mode == CONNECTIVITY_MODE_LIVE:
            self._require_state("LIVE", node, None, _is_live)
        if connectivity.last_known.mode == CONNECTIVITY_MODE_LIVE:
            since_s = connectivity.unreachable_since_time.ToMilliseconds() / 1000
            self._require_state("LIVE", node, since_s, _is_live)
        is_last_known = node.HasField("last_known_time")
        as_of_s = node.last_known_time.ToMilliseconds() / 1000 if is_last_known else None
        if node.actual_state.runtime.health == RUNTIME_HEALTH_OK:
            self._require_state("healthy", node, as_of_s, _is_healthy)
        if node.actual_state.runtime.health == RUNTIME_HEALTH_FAILED:
            self._require_state("failed", node, as_of_s, lambda _, state: not state.is_healthy)
        if _get_reported_version(node):
            self._require_state("version", node, as_of_s, _runs_reported_version)
        if node.drift.state == DRIFT_STATE_IN_SPEC:
            self._require_state("in spec", node, as_of_s, _runs_desired_version)
        if _get_reported_load(node) is not None:
            self._check_gauge(node, as_of_s)
        if is_held(node):
            self._check_hold(node)

    def _check_hold(self, node: node_pb2.Node) -> None:
        has_lost_writes = not self._truth.domains_with_losses.isdisjoint(self._truth.homes[node.id])
        self._require(has_lost_writes, f"held: {node.id}, but its controllers have lost nothing", node)
        self._require(node.drift.state != DRIFT_STATE_IN_SPEC, f"held: {node.id} is also in spec", node)

    def _check_gauge(self, node: node_pb2.Node, as_of_s: float | None) -> None:
        """Upstream, a gauge must have been true at its own time, but its side of the limit is part of the status."""
        self._require_state("gauge", node, node.gauge_time.ToMilliseconds() / 1000, _has_reported_load)
        self._require_state("limit", node, as_of_s, _is_on_reported_side_of_limit)
        if node.domain == self._observer and as_of_s is None:
            self._require_state("gauge in its zone", node, None, _has_reported_load)

    def _check_freshness(self, domain: domain_pb2.Domain) -> None:
        if domain.id == self._observer:
            return
        horizon_s = self._truth.horizons[self._observer].get(domain.id, 0.0)
        age_s = time.time() - horizon_s
        excess_s = domain.as_of_time.ToMilliseconds() / 1000 - horizon_s
        self._require(
            excess_s <= AS_OF_TOLERANCE_S,
            f"age: {domain.id} is {age_s:.0f} s old, but shown as {age_s - excess_s:.0f} s old",
        )
        if age_s > LINK_DETECTION_DELAY_S:
            is_live = domain.controller_mode == CONNECTIVITY_MODE_LIVE
            self._require(
                not is_live and not self._can_read_current(domain.id), f"current: {domain.id} is {age_s:.0f} s old"
            )

    def _check_air_gap(self, domain: domain_pb2.Domain, nodes: list[node_pb2.Node]) -> None:
        air_gap = domain.air_gap
        sync_s = air_gap.last_sync_time.ToMilliseconds() / 1000
        excess_s = sync_s - self._truth.horizons[self._observer].get(air_gap.remote_domain, 0.0)
        self._require(
            excess_s <= AS_OF_TOLERANCE_S,
            f"age: the last sync with {air_gap.remote_domain} is shown {excess_s:.0f} s too recent",
            air_gap,
        )
        true_count = sum(
            any(state.is_healthy and state.reached_domain for state in self._get_states(node, sync_s)) for node in nodes
        )
        self._require(
            air_gap.healthy_node_count <= true_count,
            f"healthy count: at most {true_count} in {domain.id} at its last sync",
            air_gap,
        )

    def _check_counts(self, domain: domain_pb2.Domain, nodes: list[node_pb2.Node]) -> None:
        summary = domain.summary
        modes = {count.mode: count.node_count for count in summary.modes}
        healths = {count.health: count.node_count for count in summary.healths}
        drift_states = {count.state: count.node_count for count in summary.drift_states}
        for claim, claimed_count, holds in (
            ("LIVE", modes.get(CONNECTIVITY_MODE_LIVE, 0), _is_live),
            ("healthy", healths.get(RUNTIME_HEALTH_OK, 0), _is_healthy),
            ("in spec", drift_states.get(DRIFT_STATE_IN_SPEC, 0), _runs_desired_version),
        ):
            true_count = sum(any(holds(node, state) for state in self._get_states(node, None)) for node in nodes)
            self._require(
                claimed_count <= true_count, f"{claim} count: {claimed_count} in {domain.id}, but at most {true_count}"
            )

    def _require_state(
        self, claim: str, node: node_pb2.Node, as_of_s: float | None, holds: Callable[[node_pb2.Node, NodeState], bool]
    ) -> None:
        states = self._get_states(node, as_of_s)
        when = "now" if as_of_s is None else f"{time.time() - as_of_s:.0f} s ago"
        self._require(
            any(holds(node, state) for state in states),
            f"{claim}: {node.id} in {node.domain} {when}, but the truth is {states}",
            node,
        )

    def _get_states(self, node: node_pb2.Node, as_of_s: float | None) -> list[NodeState]:
        """Returns the real states that can justify a claim about the time `as_of_s`, or about the present for None."""
        time_s = time.time() if as_of_s is None else as_of_s
        return self._truth.get_states(node.id, time_s - NODE_DETECTION_DELAY_S, time_s + AS_OF_UNDERSTATEMENT_S)

    def _require(self, is_true: bool, message: str, response: object = "") -> None:
        if not is_true:
            raise FalseClaim(f"{message} (at {self._observer})\n{response}")

    def _list_nodes(self, node_filter: str = "") -> list[node_pb2.Node]:
        return list(self._api.ListNodes(node_pb2.ListNodesRequest(filter=node_filter)).nodes)

    def _can_read_current(self, domain: str) -> bool:
        request = domain_pb2.GetDomainRequest(name=f"domains/{domain}")
        try:
            self._api.GetDomain(request, metadata=[("souverix-read", "current")])
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
            return False
        return True


def is_held(node: node_pb2.Node) -> bool:
    """Returns whether a twin shows a restore hold. A backlog hold has the same reason, but needs no lost write."""
    return any(delay.reason == DELAY_REASON_HELD and "backlog" not in delay.message for delay in node.drift.delays)


def _is_live(node: node_pb2.Node, state: NodeState) -> bool:
    return state.reached_domain == node.domain


def _is_healthy(_: node_pb2.Node, state: NodeState) -> bool:
    return state.is_healthy


def _get_reported_version(node: node_pb2.Node) -> str:
    versions = {component.name: component.version for component in node.actual_state.components}
    return versions.get(COMPONENT, "")


def _runs_reported_version(node: node_pb2.Node, state: NodeState) -> bool:
    return state.version == _get_reported_version(node)


def _get_reported_load(node: node_pb2.Node) -> int | None:
    loads = (component.values["load"] for component in node.actual_state.components if "load" in component.values)
    return next(map(int, loads), None)


def _has_reported_load(node: node_pb2.Node, state: NodeState) -> bool:
    return state.load == _get_reported_load(node)


def _is_on_reported_side_of_limit(node: node_pb2.Node, state: NodeState) -> bool:
    return ((state.load or 0) > MAX_LOAD) == ((_get_reported_load(node) or 0) > MAX_LOAD)


def _runs_desired_version(node: node_pb2.Node, state: NodeState) -> bool:
    desired = node.effective_desired_state.desired_state.components.get(COMPONENT)
    return desired is None or desired.target_version in ("", state.version)
