"""Answers which nodes run a package, and which SBOMs a node had."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice, takewhile
from typing import Any, Final

import numpy as np

from controller.auth.caller import Caller
from controller.features.sboms.exposure import INVALID, NEVER, ExposureRows
from controller.features.sboms.index import LiveSboms
from controller.features.sboms.purls import (
    Package,
)
from controller.features.sboms.question import read_question
from controller.features.sboms.sbom import Reference, Sbom, SbomClaim
from controller.features.sboms.store import PackageMatches
from controller.fleet.facts import optional_timestamp, timestamp
from controller.fleet.twin.fields import check_id
from controller.fleet.twin.node import NodeAt
from controller.replica.node_rules import freshness_of, required_node
from controller.replica.replica import Replica
from controller.rpc.blobs import check_digest
from controller.rpc.paging import PageBudget, page_of
from controller.rpc.scopes import Scope
from controller.rpc.services import Part
from federation.errors import InvalidWrite
from federation.events.aspects import NODE_SBOM
from souverix.v1 import artifact_pb2

#: Maximum number of package URLs shown per node. They are versions of one package; a host rarely has more
#: than two.
MAX_PURLS: Final = 16

#: Maximum number of differences shown between two SBOMs.
MAX_CHANGES: Final = 1000


class SbomQueries(Part):
    """Answers from the SBOMs that one replica has."""

    def __init__(self, replica: Replica, sboms: LiveSboms) -> None:
        super().__init__(replica)
        self._sboms = sboms

    async def find_affected_nodes(
        self, request: artifact_pb2.FindAffectedNodesRequest, caller: Caller
    ) -> artifact_pb2.FindAffectedNodesResponse:
        """Finds the nodes that run a component."""
        question = read_question(request.purl, request.version_range)
        page = page_of(request)
        domains = Scope(self._replica, request).domains()
        await self._replica.nodes.caught_up()
        matches = await asyncio.to_thread(self._sboms.store.find, question)
        result = self._sboms.nodes.evaluate(matches, set(domains))
        mask = result.affected | result.unknown if request.include_unknown else result.affected
        rows = self._replica.nodes.columns.ids.next_rows(mask, page.after, page.size + 1).tolist()
        reply = artifact_pb2.FindAffectedNodesResponse(
            counts=_counts(result),
            version_scheme=question.scheme,
            oldest_sbom_time=optional_timestamp(self._sboms.nodes.oldest_ms(result)),
            as_of_time=freshness_of(self._replica).oldest(domains),
        )
        exposures = (_exposure(self._replica, self._sboms, matches, result, row) for row in rows)
        reply.nodes.extend(takewhile(PageBudget().try_add, islice(exposures, page.size)))
        if len(rows) > len(reply.nodes):
            reply.next_page_token = page.token(reply.nodes[-1].node)
        return reply

    async def get_sbom_lineage(
        self, request: artifact_pb2.GetSbomLineageRequest, caller: Caller
    ) -> artifact_pb2.GetSbomLineageResponse:
        """Returns the SBOMs that a node had. Raises `InvalidWrite` if `compare_with` is not among them."""
        subject = f"nodes/{check_id(request.node, 'node')}"
        if request.compare_with:
            check_digest(request.compare_with, "compare_with")
        node_at = required_node(self._state, subject)
        node_sbom = NODE_SBOM.read(self._state, node_at.home.domain, subject)
        versions = list(node_sbom.versions) if node_sbom is not None else []
        reply = artifact_pb2.GetSbomLineageResponse(versions=versions)
        digest = request.compare_with or (versions[1].digest if len(versions) > 1 else "")
        if not digest:
            return reply
        if digest not in [version.digest for version in versions]:
            raise InvalidWrite(
                f"{digest} is not in the lineage of {subject}",
                field="compare_with",
                subject=subject,
            )
        new = await _document(self._sboms, node_at, versions[0].digest)
        old = await _document(self._sboms, node_at, digest)
        if new is not None and old is not None:
            reply.compared = True
            reply.changes.extend(_changes(old, new))
        return reply


def _counts(result: ExposureRows) -> artifact_pb2.ExposureCounts:
    def count(mask: Any) -> int:
        return int(np.count_nonzero(mask))

    not_affected = result.selected & ~result.affected & ~result.unknown
    return artifact_pb2.ExposureCounts(
        nodes=count(result.selected),
        affected=count(result.affected),
        not_affected=count(not_affected),
        unknown_no_sbom=count(result.no_sbom),
        unknown_not_read=count(result.not_read),
        unknown_invalid_sbom=count(result.invalid),
        unknown_version=count(result.unknown_version),
        unknown_not_covered=count(result.not_covered),
    )


def _exposure(
    replica: Replica, sboms: LiveSboms, matches: PackageMatches, result: ExposureRows, row: int
) -> artifact_pb2.NodeExposure:
    columns = replica.nodes.columns
    node = columns.ids.id_of(row)
    domain = columns.values["domain"].values[int(columns.column("domain")[row])]
    exposure = artifact_pb2.NodeExposure(
        node=node, domain=domain, exposure=_exposure_of(result, row)
    )
    document = sboms.nodes.document_of(row)
    if 0 <= document < matches.documents:
        purls = {match.purl for match in matches.versions if match.is_in(document)}
        exposure.purls.extend(sorted(purls)[:MAX_PURLS])
    claim = sboms.sbom_of(f"nodes/{node}") if document >= INVALID else None
    if claim is not None:
        exposure.sbom_digest = claim.digest
        if claim.observed_ms != NEVER:
            exposure.sbom_time.CopyFrom(timestamp(claim.observed_ms))
    return exposure


def _exposure_of(result: ExposureRows, row: int) -> artifact_pb2.Exposure:
    for mask, exposure in (
        (result.affected, artifact_pb2.EXPOSURE_AFFECTED),
        (result.no_sbom, artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM),
        (result.not_read, artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ),
        (result.invalid, artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM),
        (result.unknown_version, artifact_pb2.EXPOSURE_UNKNOWN_VERSION),
        (result.not_covered, artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED),
    ):
        if mask[row]:
            return exposure
    return artifact_pb2.EXPOSURE_NOT_AFFECTED


async def _document(sboms: LiveSboms, node_at: NodeAt, digest: str) -> Sbom | None:
    """Returns a document of a node's lineage, or None. An older one is found only if it is a single chunk."""
    claim = sboms.sbom_of(node_at.subject)
    if claim is None or claim.digest != digest:
        claim = SbomClaim(Reference(digest, (digest,)), NEVER)
    return await sboms.document(node_at.home.domain, claim)


def _changes(old: Sbom, new: Sbom) -> Iterator[artifact_pb2.ComponentChange]:
    before, after = _versions(old), _versions(new)
    changed = sorted(p for p in {*before, *after} if before.get(p) != after.get(p))
    for package in changed[:MAX_CHANGES]:
        yield artifact_pb2.ComponentChange(
            purl=package.purl(),
            versions_before=before.get(package, []),
            versions_after=after.get(package, []),
        )


def _versions(sbom: Sbom) -> Mapping[Package, list[str]]:
    versions: dict[Package, list[str]] = defaultdict(list)
    for component in sbom.components:
        if component.version not in versions[component.package]:
            versions[component.package].append(component.version)
    return versions
