"""Lists the nodes that run unverified software."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from controller.auth.caller import Caller
from controller.fleet.supply.admission_policy import AdmissionPolicy, Coverage
from controller.replica.node_rules import freshness_of
from controller.replica.replica import Replica
from controller.rpc.paging import page_of
from controller.rpc.scopes import Scope
from controller.rpc.services import Part
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.v1 import artifact_pb2


class SupplyQueries(Part):
    """Answers from the admission policies that one replica has."""

    async def list_unverified_nodes(
        self, request: artifact_pb2.ListUnverifiedNodesRequest, caller: Caller
    ) -> artifact_pb2.ListUnverifiedNodesResponse:
        """Lists the nodes that run unverified software."""
        page = page_of(request)
        domains = Scope(self._replica, request).domains()
        await self._replica.nodes.caught_up()
        columns = self._replica.nodes.columns
        selected = columns.in_domains(set(domains))
        coverages, of_row = _coverages(self._replica, selected)
        has_version = np.array([each is not None for each in coverages] or [False])
        verified = np.array(
            [each is not None and each.is_verified for each in coverages] or [False]
        )
        unverified = selected & has_version[of_row] & ~verified[of_row]
        reply = artifact_pb2.ListUnverifiedNodesResponse(
            node_count=int(np.count_nonzero(selected)),
            verified_count=int(np.count_nonzero(selected & verified[of_row])),
            unverified_count=int(np.count_nonzero(unverified)),
            unknown_count=int(np.count_nonzero(selected & ~has_version[of_row])),
            as_of_time=freshness_of(self._replica).oldest(domains),
        )
        rows = columns.ids.next_rows(unverified, page.after, page.size + 1).tolist()
        if len(rows) > page.size:
            rows.pop()
            reply.next_page_token = page.token(columns.ids.id_of(rows[-1]))
        for row in rows:
            summary, coverage = columns.summary(row), coverages[of_row[row]]
            if summary is not None and coverage is not None:
                reply.nodes.add(
                    node=columns.ids.id_of(row),
                    domain=summary.domain,
                    version=summary.release[0],
                    artifact=coverage.artifact,
                    state=coverage.state,
                    reason=coverage.message,
                )
        return reply


def _coverages(
    replica: Replica, selected: Any
) -> tuple[list[Coverage | None], npt.NDArray[np.int64]]:
    """Returns the verification state of each combination of domain, component and release among the
    selected rows, and the combination of each row. The state is None if no version was reported.
    """
    columns = replica.nodes.columns
    supply_policy = AdmissionPolicy(replica.state, wall_clock_ms())
    codes = np.stack(
        [columns.column(name)[selected] for name in ("domain", "main_component", "release")], axis=1
    )
    of_row = np.zeros(len(selected), np.int64)
    if not len(codes):
        return [], of_row
    combinations, inverse = np.unique(codes, axis=0, return_inverse=True)
    of_row[selected] = inverse.reshape(-1)
    values = columns.values
    coverages: list[Coverage | None] = []
    for domain, component, release in combinations.tolist():
        version = values["release"].values[release][0]
        coverages.append(
            supply_policy.coverage(
                values["domain"].values[domain], version, values["main_component"].values[component]
            )
            if version
            else None
        )
    return coverages, of_row
