"""Lists the nodes that run unverified software."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.auth.caller import Caller
from controller.fleet.supply.installed import WORST_FIRST, InstalledComponent, verify_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.readmodel.columns import NodeColumns
from controller.rpc.paging import parse_page
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import select_nodes
from controller.rpc.services import ServicePart
from souverix.v1 import artifact_pb2
from souverix.v1.supply_chain_pb2 import (
    COMPONENT_VERDICT_UNKNOWN,
    COMPONENT_VERDICT_UNSPECIFIED,
    COMPONENT_VERDICT_UNVERIFIED,
    COMPONENT_VERDICT_VERIFIED,
)


class SupplyQueries(ServicePart):
    """Evaluates installed software against the replica's supply policies."""

    async def list_unverified_nodes(
        self, request: artifact_pb2.ListUnverifiedNodesRequest, caller: Caller
    ) -> artifact_pb2.ListUnverifiedNodesResponse:
        """Lists the nodes that have an unverified or unmeasured component."""
        page = parse_page(request)
        domains = DomainScope(self._replica, request, caller).domains()
        state_view, freshness, columns, is_selected = await select_nodes(self._replica, request, domains)
        supply_policy = SupplyPolicyEvaluator(state_view, freshness.now_ms)
        findings, finding_indices = _evaluate_rows(columns, supply_policy, is_selected)
        verdicts = np.array([finding.verdict for finding in findings] or [COMPONENT_VERDICT_UNSPECIFIED])[
            finding_indices
        ]
        counts = np.bincount(verdicts[is_selected], minlength=max(WORST_FIRST) + 1).tolist()
        reply = artifact_pb2.ListUnverifiedNodesResponse(
            node_count=sum(counts),
            verified_count=counts[COMPONENT_VERDICT_VERIFIED],
            unverified_count=counts[COMPONENT_VERDICT_UNVERIFIED],
            unknown_count=counts[COMPONENT_VERDICT_UNKNOWN] + counts[COMPONENT_VERDICT_UNSPECIFIED],
            as_of_time=freshness.find_oldest_as_of_time(domains),
        )
        is_listed = np.isin(verdicts, (COMPONENT_VERDICT_UNVERIFIED, COMPONENT_VERDICT_UNKNOWN))
        rows = columns.ids.next_rows(is_selected & is_listed, page.after, page.size + 1).tolist()
        if len(rows) > page.size:
            rows.pop()
            reply.next_page_token = page.token(columns.ids.get_id(rows[-1]))
        for row in rows:
            reply.nodes.add(node=columns.ids.get_id(row)).MergeFrom(findings[finding_indices[row]])
        return reply


def _evaluate_rows(
    columns: NodeColumns, supply_policy: SupplyPolicyEvaluator, is_selected: Any
) -> tuple[list[artifact_pb2.UnverifiedNode], npt.NDArray[np.int64]]:
    """Evaluates each distinct (domain, installed components) pair among the selected rows.

    Returns the findings, and an array that maps each row to the index of its finding.
    """
    domains, installed_values = columns.values["domain"].values, columns.values["installed"].values
    codes = columns.column("domain") * np.int64(len(installed_values)) + columns.column("installed")
    combinations, inverse = np.unique(codes[is_selected], return_inverse=True)
    finding_indices = np.zeros(len(is_selected), np.int64)
    finding_indices[is_selected] = inverse
    pairs = (divmod(code, len(installed_values)) for code in combinations.tolist())
    return [
        _describe_worst_component(supply_policy, domains[domain_code], installed_values[installed_code])
        for domain_code, installed_code in pairs
    ], finding_indices


def _describe_worst_component(
    supply_policy: SupplyPolicyEvaluator, domain: str, components: Sequence[InstalledComponent]
) -> artifact_pb2.UnverifiedNode:
    """Describes the first component with the worst verdict, or returns an empty message if there are no components."""
    if not components:
        return artifact_pb2.UnverifiedNode()
    verdicts = ((component, *verify_component(supply_policy, domain, component)) for component in components)
    worst_component, verdict, reason = min(verdicts, key=lambda entry: WORST_FIRST.index(entry[1]))
    coverage = supply_policy.coverage(domain, worst_component.version, worst_component.component)
    return artifact_pb2.UnverifiedNode(
        domain=domain,
        component=worst_component.component,
        version=worst_component.version,
        artifact=coverage.artifact,
        state=coverage.state,  # type: ignore[arg-type]
        verdict=verdict,
        reason=reason,
    )
