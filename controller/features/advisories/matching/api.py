"""Implements the RPCs that list vulnerabilities and find vulnerable nodes."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple

import numpy as np

from controller.auth.caller import Caller
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.matching.gauges import VulnerabilityGauges
from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.matching.messages import (
    SEVERITIES,
    build_vulnerability_message,
    count_vulnerabilities,
    coverage_message,
    message_without_findings,
)
from controller.features.advisories.matching.postings import IntArray
from controller.features.advisories.matching.scan import VulnerabilityFinding, VulnerabilityScan
from controller.features.advisories.osv.evaluation import MatchStatus
from controller.features.advisories.osv.records import ADVISORY_ID_PATTERN
from controller.features.advisories.vex.live import LiveSuppressions
from controller.features.supply.artifacts import ArtifactMethods
from controller.features.supply.sboms.api import MAX_PURLS, count_nodes_by_exposure
from controller.features.supply.sboms.exposure import EXPOSURES_BY_RANK, NEVER, RANK, UNSELECTED, Ranks
from controller.features.supply.sboms.index import LiveSboms
from controller.fleet.state_view import timestamp
from controller.replica.node_rules import get_current_freshness, require_node
from controller.replica.replica import Replica
from controller.rpc.host import Host
from controller.rpc.paging import PageBudget, paginate, parse_page
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import select_nodes
from controller.rpc.services import ServicePart
from federation.errors import InvalidField
from federation.limits.values import check_id
from souverix.formatting import quote_truncated
from souverix.v1 import artifact_pb2, vulnerability_pb2

#: Maximum number of concurrent queries. More would only contend for the GIL and exhaust the shared thread pool.
MAX_CONCURRENT_QUERIES: Final = 2

#: Maximum number of vulnerabilities returned for one ID. A kernel advisory can cover hundreds.
MAX_VULNERABILITIES_PER_ID: Final = 16


def install(host: Host, feeds: LiveFeeds, suppressions: LiveSuppressions) -> LiveMatches:
    """Starts advisory matching on this replica, and registers the vulnerability RPCs and gauges."""
    replica, sboms = host.replica, host.get(LiveSboms)
    matches = LiveMatches(replica, sboms, feeds, suppressions)
    host.run_always(matches)
    host.serve(vulnerability_pb2, VulnerabilityQueries(replica, sboms, matches))
    gauges = VulnerabilityGauges(replica, matches)
    host.run_always(gauges)
    host.add_gauges(gauges.read)
    return matches


class VulnerabilityQueries(ServicePart):
    """Serves vulnerability queries from the replica's local feeds and SBOMs."""

    def __init__(self, replica: Replica, sboms: LiveSboms, matches: LiveMatches) -> None:
        super().__init__(replica)
        self._sboms = sboms
        self._matches = matches
        self._query_slots = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)

    async def list_vulnerabilities(
        self, request: vulnerability_pb2.ListVulnerabilitiesRequest, caller: Caller
    ) -> vulnerability_pb2.ListVulnerabilitiesResponse:
        """Lists the vulnerabilities of the nodes in the requested domains."""
        domains = DomainScope(self._replica, request, caller).domains()
        async with self._query_slots:
            return await self._list(request, await self._scan(request, domains), domains)

    async def list_node_vulnerabilities(
        self, request: vulnerability_pb2.ListNodeVulnerabilitiesRequest, caller: Caller
    ) -> vulnerability_pb2.ListNodeVulnerabilitiesResponse:
        """Lists the vulnerabilities of a node. Raises `NotFound`."""
        subject = f"nodes/{check_id(request.node, 'node')}"
        domain = require_node(self._state, subject).placement.domain
        row = self._replica.nodes.read_now(subject)
        scan = await self._matches.scan_rows(np.array([] if row is None else [row], np.int64))
        async with self._query_slots:
            return await self._list(request, scan, [domain])

    async def list_artifact_vulnerabilities(
        self, request: vulnerability_pb2.ListArtifactVulnerabilitiesRequest, caller: Caller
    ) -> vulnerability_pb2.ListArtifactVulnerabilitiesResponse:
        """Lists the vulnerabilities of a release. Raises `NotFound`."""
        domain, subject = ArtifactMethods.kind.parse_name(request.name)
        artifact = ArtifactMethods.kind.require(self._state, domain, subject)
        scan = await self._matches.scan_release(domain, artifact.name, artifact.spec)
        async with self._query_slots:
            return await self._list(request, scan, [domain])

    async def find_vulnerable_nodes(
        self, request: vulnerability_pb2.FindVulnerableNodesRequest, caller: Caller
    ) -> vulnerability_pb2.FindVulnerableNodesResponse:
        """Finds the nodes affected by a vulnerability. Raises `InvalidWrite` if the ID is malformed."""
        if not ADVISORY_ID_PATTERN.fullmatch(vulnerability_id := request.vulnerability):
            raise InvalidField(
                "vulnerability",
                f"{quote_truncated(vulnerability_id)} is not a valid vulnerability ID; "
                "expected an ID such as CVE-2021-44228",
            )
        page, domains = parse_page(request), DomainScope(self._replica, request, caller).domains()
        async with self._query_slots:
            scan = await self._scan(request, domains)
            result = await asyncio.to_thread(find_exposure, request, scan)
            node_ids = self._replica.nodes.columns.ids
            mask = np.zeros(len(node_ids), np.bool_)
            mask[result.listed_rows] = True
            rows = node_ids.next_rows(mask, page.after, page.size + 1).tolist()
            page_ids = {row: node_ids.get_id(row) for row in rows[: page.size]}
            nodes = await asyncio.to_thread(_build_node_exposures, scan, result, page_ids)
        reply = result.reply
        reply.nodes.extend(takewhile(PageBudget().try_add, map(self._with_sbom, nodes)))
        if len(rows) > len(reply.nodes):
            reply.next_page_token = page.token(reply.nodes[-1].node)
        return self._with_as_of_time(reply, domains)

    async def _scan(self, request: Any, domains: Sequence[str]) -> VulnerabilityScan:
        """Returns a vulnerability scan of the nodes that the request selects."""
        selection = await select_nodes(self._replica, request, domains)
        return await self._matches.scan_rows(np.flatnonzero(selection.mask))

    async def _list(self, request: Any, scan: VulnerabilityScan, domains: Sequence[str]) -> Any:
        return self._with_as_of_time(await asyncio.to_thread(list_page, request, scan), domains)

    def _with_as_of_time(self, reply: Any, domains: Sequence[str]) -> Any:
        if (as_of_time := get_current_freshness(self._replica).find_oldest_as_of_time(domains)) is not None:
            reply.as_of_time.CopyFrom(as_of_time)
        return reply

    def _with_sbom(self, node: artifact_pb2.NodeExposure) -> artifact_pb2.NodeExposure:
        """Adds the host SBOM's digest and collection time to a node's exposure message."""
        if (host_sbom := self._sboms.host_sbom(f"nodes/{node.node}")) is not None:
            node.sbom_digest = node.components[0].sbom_digest = host_sbom.digest
            if host_sbom.observed_ms != NEVER:
                node.sbom_time.CopyFrom(timestamp(host_sbom.observed_ms))
        return node


def list_page(request: Any, scan: VulnerabilityScan) -> Any:
    """Builds one page of a vulnerability list, leaving `as_of_time` unset. Blocks, and raises `InvalidWrite`."""
    vulnerabilities = scan.vulnerabilities()
    by_sort_key = {
        vulnerability.order: vulnerability
        for vulnerability in vulnerabilities
        if (request.include_suppressed or vulnerability.status is not MatchStatus.NOT_AFFECTED)
        and request.severity in (0, SEVERITIES[vulnerability.severity.level])
    }

    def build_message(sort_key: str) -> vulnerability_pb2.Vulnerability:
        matched = by_sort_key[sort_key]
        return build_vulnerability_message(
            scan, matched, scan.findings(matched), include_suppressed=request.include_suppressed
        )

    return paginate(
        request,
        by_sort_key,
        build_message,
        counts=count_vulnerabilities(vulnerabilities),
        coverage=coverage_message(scan),
    )


class ExposureResult(NamedTuple):
    """The exposure of a scan's nodes to the vulnerabilities that an ID resolves to."""

    #: The response, with `nodes` still empty.
    reply: vulnerability_pb2.FindVulnerableNodesResponse
    findings: Sequence[VulnerabilityFinding]
    by_use: Ranks
    by_row: Ranks
    listed_rows: IntArray


def find_exposure(request: vulnerability_pb2.FindVulnerableNodesRequest, scan: VulnerabilityScan) -> ExposureResult:
    """Computes every scanned node's exposure to the requested vulnerability or advisory. Blocks."""
    lookup = scan.look_up(request.vulnerability)
    gaps = scan.find_gaps(lookup)
    reply = vulnerability_pb2.FindVulnerableNodesResponse(coverage=coverage_message(scan, gaps))
    findings, messages = [], reply.vulnerabilities
    for vulnerability in lookup.matched:
        findings += (new_findings := scan.findings(vulnerability))
        if new_findings and len(messages) < MAX_VULNERABILITIES_PER_ID:
            messages.append(build_vulnerability_message(scan, vulnerability, new_findings, include_suppressed=True))
    absent_ids = sorted(set(lookup.names) - {message.id for message in messages})[
        : MAX_VULNERABILITIES_PER_ID - len(messages)
    ]
    messages.extend(message_without_findings(lookup, name) for name in absent_ids)
    rank_by_sbom_use = scan.ranks(gaps, findings)
    rank_by_node_row = np.full(scan.uses.rows.max(initial=-1) + 1, UNSELECTED)
    np.maximum.at(rank_by_node_row, scan.uses.rows, rank_by_sbom_use)
    reply.counts.CopyFrom(count_nodes_by_exposure(rank_by_node_row))
    return ExposureResult(
        reply, findings, rank_by_sbom_use, rank_by_node_row, _listed_rows(request, scan, findings, rank_by_node_row)
    )


def _listed_rows(
    request: vulnerability_pb2.FindVulnerableNodesRequest,
    scan: VulnerabilityScan,
    findings: Sequence[VulnerabilityFinding],
    rank_by_node_row: Ranks,
) -> IntArray:
    """Returns the node table rows whose exposure matches the request's include and exclude options."""
    is_listed = (rank_by_node_row > RANK[artifact_pb2.EXPOSURE_SUPPRESSED]) & request.include_unknown
    for finding in findings if request.include_suppressed else ():
        if finding.suppression is not None:
            is_listed[scan.uses.rows[finding.uses]] = True
    is_listed[rank_by_node_row == RANK[artifact_pb2.EXPOSURE_AFFECTED]] = not request.exclude_affected
    return np.flatnonzero(is_listed)


def _build_node_exposures(
    scan: VulnerabilityScan, result: ExposureResult, node_ids_by_row: dict[int, str]
) -> list[artifact_pb2.NodeExposure]:
    """Builds the exposure messages for a page of nodes. `node_ids_by_row` maps node table rows to node IDs."""
    uses, purls = scan.uses, defaultdict(set)
    is_on_page = np.isin(uses.rows, list(node_ids_by_row))
    for finding in result.findings:
        purl = finding.purl
        for use_index in finding.uses[is_on_page[finding.uses]].tolist():
            purls[use_index].add(purl)
    nodes = {
        row: artifact_pb2.NodeExposure(node=node_id, exposure=EXPOSURES_BY_RANK[result.by_row.item(row)])
        for row, node_id in node_ids_by_row.items()
    }
    for use_index in np.flatnonzero(is_on_page).tolist():
        node, location = nodes[uses.rows.item(use_index)], uses.locations[uses.location_codes.item(use_index)]
        node.domain = location.domain
        node.purls[:] = sorted(purls[use_index].union(node.purls))[:MAX_PURLS]
        node.components.add(
            component=location.component if node.components else "",
            exposure=EXPOSURES_BY_RANK[result.by_use.item(use_index)],
            purls=sorted(purls[use_index])[:MAX_PURLS],
            sbom_digest=location.sbom_digest,
            artifact=location.artifact,
        )
    return list(nodes.values())
