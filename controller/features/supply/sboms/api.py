"""Implements the RPCs that find nodes by package and return a node's SBOM history (lineage)."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice, takewhile
from typing import Final

import numpy as np

from controller.auth.caller import Caller
from controller.features.supply.sboms.exposure import EXPOSURES_BY_RANK, NEVER, RANK, DocumentRanks, Ranks
from controller.features.supply.sboms.index import LiveSboms
from controller.features.supply.sboms.lineage import sbom_history
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.query import parse_package_query
from controller.features.supply.sboms.sbom import Sbom, SbomClaim, SbomReference
from controller.features.supply.sboms.store import PackageMatches
from controller.fleet.state_view import optional_timestamp, timestamp
from controller.fleet.twin.node import LocatedNode
from controller.replica.node_rules import get_current_freshness, require_node
from controller.replica.replica import Replica
from controller.rpc.blobs import check_digest
from controller.rpc.paging import PageBudget, parse_page
from controller.rpc.scopes import DomainScope
from controller.rpc.selection import select_nodes
from controller.rpc.services import ServicePart
from controller.sync.content.stored_sboms import find_declared_sbom
from federation.errors import InvalidWrite
from federation.events.aspects import NODE_SBOM
from federation.limits.values import check_id
from souverix.formatting import quote_truncated
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2

#: Maximum number of package URLs shown per node. They are versions of one package; a host rarely has more
#: than two.
MAX_PURLS: Final = 16

#: Maximum number of differences shown between two SBOMs.
MAX_CHANGES: Final = 1000


class SbomQueries(ServicePart):
    """Serves SBOM queries from the replica's local index."""

    def __init__(self, replica: Replica, sboms: LiveSboms) -> None:
        super().__init__(replica)
        self._sboms = sboms

    async def find_affected_nodes(
        self, request: artifact_pb2.FindAffectedNodesRequest, caller: Caller
    ) -> artifact_pb2.FindAffectedNodesResponse:
        """Finds the nodes that run a package within a version range."""
        query = parse_package_query(request.purl, request.version_range)
        page = parse_page(request)
        domains = DomainScope(self._replica, request, caller).domains()
        await self._replica.nodes.catch_up()
        await self._sboms.catch_up()
        matches = await asyncio.to_thread(self._sboms.store.find, query)
        ranks = DocumentRanks(matches)
        selection = await select_nodes(self._replica, request, domains)
        node_ranks = self._sboms.nodes.evaluate(ranks, selection.mask)
        mask = (
            node_ranks > RANK[artifact_pb2.EXPOSURE_NOT_AFFECTED]
            if request.include_unknown
            else node_ranks == RANK[artifact_pb2.EXPOSURE_AFFECTED]
        )
        if request.exclude_affected:
            mask &= node_ranks != RANK[artifact_pb2.EXPOSURE_AFFECTED]
        rows = self._replica.nodes.columns.ids.next_rows(mask, page.after, page.size + 1).tolist()
        reply = artifact_pb2.FindAffectedNodesResponse(
            counts=count_nodes_by_exposure(node_ranks),
            version_scheme=query.scheme,
            range_types=query.range_types,
            oldest_sbom_time=optional_timestamp(self._sboms.nodes.oldest_ms(node_ranks)),
            as_of_time=get_current_freshness(self._replica).find_oldest_as_of_time(domains),
        )
        exposures = (
            self._build_node_exposure(row, EXPOSURES_BY_RANK[node_ranks.item(row)], matches, ranks) for row in rows
        )
        reply.nodes.extend(takewhile(PageBudget().try_add, islice(exposures, page.size)))
        if len(rows) > len(reply.nodes):
            reply.next_page_token = page.token(reply.nodes[-1].node)
        return reply

    async def get_sbom_lineage(
        self, request: artifact_pb2.GetSbomLineageRequest, caller: Caller
    ) -> artifact_pb2.GetSbomLineageResponse:
        """Returns a node's SBOM history. Raises `InvalidWrite` if the requested component or digest is not in it."""
        subject = f"nodes/{check_id(request.node, 'node')}"
        if request.compare_with:
            check_digest(request.compare_with, "compare_with")
        await self._replica.nodes.catch_up()
        await self._sboms.catch_up()
        located_node = require_node(self._state, subject)
        lineage = NODE_SBOM.read(self._state, located_node.placement.domain, subject) or records_pb2.NodeSbom()
        reply = artifact_pb2.GetSbomLineageResponse(
            versions=lineage.versions,
            releases=lineage.releases,
            unknown_components=self._unknown_components(subject, lineage),
        )
        versions = sbom_history(lineage, request.component)
        if request.component and not versions:
            raise InvalidWrite(
                f"component {quote_truncated(request.component)} is not in the SBOM history of {subject}",
                field="component",
                subject=subject,
            )
        requested_versions = [version for version in versions if version.digest == request.compare_with]
        if request.compare_with and not requested_versions:
            raise InvalidWrite(
                f"{request.compare_with} is not in the SBOM history of {subject}", field="compare_with", subject=subject
            )
        if baselines := requested_versions or versions[1:]:
            new_sbom = await self._load_sbom(located_node, versions[0])
            old_sbom = await self._load_sbom(located_node, baselines[0])
            if new_sbom is not None and old_sbom is not None:
                reply.compared = True
                reply.changes.extend(_diff_sboms(old_sbom, new_sbom))
        return reply

    def _build_node_exposure(
        self, row: int, exposure: artifact_pb2.Exposure, matches: PackageMatches, ranks: DocumentRanks
    ) -> artifact_pb2.NodeExposure:
        columns, sboms = self._replica.nodes.columns, self._sboms
        domain = columns.values["domain"].values[int(columns.column("domain")[row])]
        node = artifact_pb2.NodeExposure(node=columns.ids.get_id(row), domain=domain, exposure=exposure)

        def add_component(document: int, digest: str, component: str = "", artifact: str = "") -> None:
            is_indexed = 0 <= document < matches.documents
            purls = {match.purl for match in matches.versions if is_indexed and match.is_in(document)}
            node.components.add(
                component=component,
                exposure=ranks.exposure(document),
                purls=sorted(purls)[:MAX_PURLS],
                sbom_digest=digest,
                artifact=artifact,
            )

        if (host_sbom := sboms.host_sbom(f"nodes/{node.node}")) is not None:
            node.sbom_digest = host_sbom.digest
            if host_sbom.observed_ms != NEVER:
                node.sbom_time.CopyFrom(timestamp(host_sbom.observed_ms))
        add_component(sboms.nodes.host_document(row), node.sbom_digest)
        for running in sboms.running_components(row):
            sbom = running.release.sbom
            add_component(running.number, sbom.digest if sbom else "", running.component, running.release.artifact)
        node.purls.extend(sorted({purl for component in node.components for purl in component.purls})[:MAX_PURLS])
        return node

    def _unknown_components(self, subject: str, lineage: records_pb2.NodeSbom) -> Iterator[str]:
        """Yields the running components whose current SBOM is unknown or not yet in the node's SBOM history."""
        row = self._replica.nodes.columns.ids.find_row(subject.partition("/")[2])
        for component, release, _ in self._sboms.running_components(row) if row is not None else ():
            newest_digests = [version.digest for version in sbom_history(lineage, component)[:1]]
            if release.sbom is None or newest_digests != [release.sbom.digest]:
                yield component

    async def _load_sbom(self, located_node: LocatedNode, version: artifact_pb2.SbomVersion) -> Sbom | None:
        """Loads an SBOM from a node's history, or returns None if it is unavailable.

        A release SBOM is available while an artifact references it. A previous host SBOM is available only if it
        consists of a single chunk.
        """
        domain, digest = located_node.placement.domain, version.digest
        if version.component:
            # Ignore the recorded artifact name: a child writes the history, and could point to another domain's
            # artifact.
            path = self._state.authority.get_path(domain) or ()
            sbom = next(filter(None, (find_declared_sbom(self._state, ancestor, digest) for ancestor in path)), None)
            return await self._sboms.load_release_sbom(sbom) if sbom is not None else None
        claim = self._sboms.host_sbom(located_node.subject)
        if claim is None or claim.digest != digest:
            claim = SbomClaim(SbomReference(digest, (digest,)), NEVER)
        return await self._sboms.load_host_sbom(domain, claim)


def count_nodes_by_exposure(result: Ranks) -> artifact_pb2.ExposureCounts:
    """Counts nodes by exposure. The message has one field per `Exposure` value."""
    counts = {
        artifact_pb2.Exposure.Name(exposure).removeprefix("EXPOSURE_").lower(): int(np.count_nonzero(result == rank))
        for exposure, rank in RANK.items()
    }
    return artifact_pb2.ExposureCounts(nodes=sum(counts.values()), **counts)


def _diff_sboms(old: Sbom, new: Sbom) -> Iterator[artifact_pb2.ComponentChange]:
    old_versions, new_versions = _versions_by_package(old), _versions_by_package(new)
    changed_packages = sorted(
        candidate
        for candidate in {*old_versions, *new_versions}
        if old_versions.get(candidate) != new_versions.get(candidate)
    )
    for package in changed_packages[:MAX_CHANGES]:
        yield artifact_pb2.ComponentChange(
            purl=package.purl(),
            versions_before=old_versions.get(package, []),
            versions_after=new_versions.get(package, []),
        )


def _versions_by_package(sbom: Sbom) -> Mapping[Package, list[str]]:
    versions: dict[Package, list[str]] = defaultdict(list)
    for component in sbom.components:
        if component.version not in versions[component.package]:
            versions[component.package].append(component.version)
    return versions
