"""Lists where SBOMs are in use: on which node, for its host or for which release."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from controller.features.advisories.matching.postings import Numbers
from controller.features.advisories.vex.products import HOST, Product
from controller.features.supply.sboms.exposure import NodeDocuments
from controller.fleet.supply.installed import InstalledComponent
from controller.readmodel.columns import NodeColumns

#: Groups of nodes whose releases are looked up before other tasks may run. One takes some microseconds.
GROUPS_PER_SLICE: Final = 200


class Place(NamedTuple):
    """The hosts of a domain, or one release in a domain. What is suppressed depends on nothing else."""

    domain: str
    product: Product = HOST
    component: str = ""
    #: Name of the release's artifact, its version, and its SBOM's digest. Empty: a host, or there is none.
    artifact: str = ""
    version: str = ""
    sbom_digest: str = ""


class Uses(NamedTuple):
    """A table with one entry for each host and each component. A node's host comes before its components."""

    #: Document numbers, or values in their place.
    documents: Numbers
    #: The nodes' rows in the columns.
    rows: Numbers
    #: Indices into `places`.
    place_codes: Numbers
    places: Sequence[Place]
    #: 0 for a release on its own. All rows are 0 then.
    nodes: int = 0
    #: When the oldest SBOM of a host was collected. None: no host has one.
    oldest_sbom_ms: int | None = None


def release_uses(contents: Sequence[tuple[int, Place]]) -> Uses:
    """Returns the uses of a release on its own, from the document and the place of each platform."""
    documents = np.array([document for document, _ in contents], np.int64)
    places = [place for _, place in contents]
    return Uses(documents, np.zeros_like(documents), np.arange(len(places)), places)


async def node_uses(
    columns: NodeColumns,
    documents: NodeDocuments,
    rows: Numbers,
    releases_of: Callable[[str, tuple[InstalledComponent, ...]], Iterable[tuple[int, Place]]],
) -> Uses:
    """Returns the uses on the nodes in some rows, as they are at the call.

    `releases_of` gives document and place of each component. It is called once for all nodes of a domain that have
    the same components.
    """
    domains, installed = (list(columns.values[name].values) for name in ("domain", "installed"))
    domain_codes = columns.column("domain", rows).astype(np.int64)
    keys = columns.column("installed", rows).astype(np.int64) * len(domains) + domain_codes
    hosts, oldest_ms = documents.hosts(rows)
    groups, group_of = await asyncio.to_thread(lambda: np.unique(keys, return_inverse=True))
    places = [Place(domain) for domain in domains]
    codes: dict[Place, int] = {}
    members, starts = [], [0]
    for key in groups.tolist():
        installed_code, domain_code = divmod(key, len(domains))
        for document, place in releases_of(domains[domain_code], installed[installed_code]):
            members.append((document, len(places) + codes.setdefault(place, len(codes))))
        starts.append(len(members))
        if len(starts) % GROUPS_PER_SLICE == 0:
            await asyncio.sleep(0)

    def table() -> Uses:
        releases = np.array(members, np.int64).reshape(-1, 2)[spans(np.array(starts), group_of)]
        return Uses(
            np.append(hosts, releases[:, 0]),
            np.append(rows, rows.repeat(np.diff(starts)[group_of])),
            np.append(domain_codes, releases[:, 1]),
            [*places, *codes],
            len(rows),
            oldest_ms,
        )

    return await asyncio.to_thread(table)


def spans(starts: Numbers, chosen: Numbers) -> Numbers:
    """Returns the numbers from `starts[i]` to before `starts[i + 1]`, for each chosen `i` in turn."""
    first = starts[chosen]
    lengths = starts[chosen + 1] - first
    numbers: Numbers = (first - lengths.cumsum() + lengths).repeat(lengths)
    return numbers + np.arange(len(numbers))
