"""Builds the table of SBOM uses. A use links a node to the SBOM of its host OS or of one installed release."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from controller.features.advisories.matching.postings import IntArray
from controller.features.advisories.vex.products import HOST, Product
from controller.features.supply.sboms.exposure import NodeDocuments
from controller.fleet.supply.installed import InstalledComponent
from controller.readmodel.columns import NodeColumns

#: The number of node groups resolved before yielding to the event loop. Each group takes a few microseconds.
GROUPS_PER_SLICE: Final = 200


class SbomLocation(NamedTuple):
    """Either the hosts of a domain or one release in a domain. The location determines which suppressions apply."""

    domain: str
    product: Product = HOST
    component: str = ""
    #: The release's artifact name, version and SBOM digest. Empty for hosts, or if unknown.
    artifact: str = ""
    version: str = ""
    sbom_digest: str = ""


class SbomUses(NamedTuple):
    """A columnar table with one entry per host and installed component. A node's host precedes its components."""

    #: SBOM document numbers, or negative sentinels such as `NO_SBOM`.
    documents: IntArray
    #: The nodes' rows in the node table.
    rows: IntArray
    #: Indices into `locations`.
    location_codes: IntArray
    locations: Sequence[SbomLocation]
    #: The number of nodes. In a release scan, this count and all `rows` are 0.
    nodes: int = 0
    #: When the oldest host SBOM was collected, or None if no host has an SBOM.
    oldest_sbom_ms: int | None = None


def release_uses(contents: Sequence[tuple[int, SbomLocation]]) -> SbomUses:
    """Builds the table for a release scan from one (document number, location) pair per platform."""
    documents = np.array([document for document, _ in contents], np.int64)
    locations = [location for _, location in contents]
    return SbomUses(documents, np.zeros_like(documents), np.arange(len(locations)), locations)


async def build_node_uses(
    columns: NodeColumns,
    documents: NodeDocuments,
    rows: IntArray,
    resolve_releases: Callable[[str, tuple[InstalledComponent, ...]], Iterable[tuple[int, SbomLocation]]],
) -> SbomUses:
    """Builds the table of SBOM uses for a set of nodes, as of the time of the call.

    Args:
        columns: The node table.
        documents: Provides each node's host SBOM.
        rows: The rows of the nodes to include.
        resolve_releases: Returns (document number, location) for each installed component. Called once per distinct
            combination of domain and components.
    """
    domains, installed_values = (list(columns.values[name].values) for name in ("domain", "installed"))
    domain_codes = columns.column("domain", rows).astype(np.int64)
    keys = columns.column("installed", rows).astype(np.int64) * len(domains) + domain_codes
    hosts, oldest_ms = documents.hosts(rows)
    groups, group_by_node = await asyncio.to_thread(lambda: np.unique(keys, return_inverse=True))
    locations = [SbomLocation(domain) for domain in domains]
    location_codes: dict[SbomLocation, int] = {}
    members, starts = [], [0]
    for key in groups.tolist():
        installed_code, domain_code = divmod(key, len(domains))
        for document, location in resolve_releases(domains[domain_code], installed_values[installed_code]):
            members.append((document, len(locations) + location_codes.setdefault(location, len(location_codes))))
        starts.append(len(members))
        if len(starts) % GROUPS_PER_SLICE == 0:
            await asyncio.sleep(0)

    def build_table() -> SbomUses:
        releases = np.array(members, np.int64).reshape(-1, 2)[concatenate_ranges(np.array(starts), group_by_node)]
        return SbomUses(
            np.append(hosts, releases[:, 0]),
            np.append(rows, rows.repeat(np.diff(starts)[group_by_node])),
            np.append(domain_codes, releases[:, 1]),
            [*locations, *location_codes],
            len(rows),
            oldest_ms,
        )

    return await asyncio.to_thread(build_table)


def concatenate_ranges(starts: IntArray, indices: IntArray) -> IntArray:
    """Concatenates `range(starts[i], starts[i + 1])` for every `i` in `indices`."""
    range_starts = starts[indices]
    lengths = starts[indices + 1] - range_starts
    offsets: IntArray = (range_starts - lengths.cumsum() + lengths).repeat(lengths)
    return offsets + np.arange(len(offsets))
