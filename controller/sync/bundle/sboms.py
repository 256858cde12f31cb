"""Selects the artifact SBOMs to include in an export, and those to request from the recipient.

A child receives the SBOMs for the payloads in the bundle. A parent receives the SBOMs for artifacts that are new to it.
Both also receive the SBOMs that they requested in their last bundle.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from controller.fleet.supply.platforms import release_contents, select_sbom
from controller.sync.content.sboms import SbomExchange, may_send
from controller.sync.content.stored_sboms import DeclaredSbom, find_declared_sbom, iter_artifacts
from federation.events.identifiers import Lane, StreamId
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import bundle_pb2


class SbomSelection(NamedTuple):
    """The SBOMs included in an export, and the missing SBOMs that the exporter requests."""

    included: Collection[DeclaredSbom] = ()
    wanted: Collection[DeclaredSbom] = ()


async def select_sboms(
    exchange: SbomExchange,
    scope: LinkScope,
    peer_positions: Mapping[StreamId, int],
    payloads: Collection[str],
    requests: Iterable[bundle_pb2.WantedSbom],
) -> SbomSelection:
    """Selects the SBOMs for an export. Raises `OSError`.

    Args:
        exchange: Reads local SBOMs and fetches missing ones from connected peers.
        scope: The domains shared with the recipient.
        peer_positions: The last sequence number that the recipient has in each stream.
        payloads: The digests of the payloads in the export.
        requests: The SBOMs that the recipient requested in its last bundle.
    """
    requested_sboms = (find_declared_sbom(scope.state, request.domain, request.digest) for request in requests)
    sboms = {*filter(None, requested_sboms), *_iter_default_sboms(scope, peer_positions, payloads)}
    included = await exchange.wait_for_available(sorted(sbom for sbom in sboms if may_send(scope, sbom.domain)))
    return SbomSelection(included, await exchange.list_requestable_sboms(scope))


def _iter_default_sboms(
    scope: LinkScope, peer_positions: Mapping[StreamId, int], payloads: Collection[str]
) -> Iterator[DeclaredSbom]:
    """Yields the SBOMs of the exported payloads and, for a parent, of artifacts that it has not received yet."""
    is_for_parent = scope.peer_role is PeerRole.PARENT
    for domain in {*scope.ancestors, *scope.table.list_subtree(scope.child_domain)}:
        for write in iter_artifacts(scope.state, domain):
            is_new = write.sequence > peer_positions.get(StreamId(domain, write.origin, Lane.STATE), 0)
            spec = write.body()
            for content in release_contents(spec):
                reference = select_sbom(spec, content)
                if reference.digest and (content.digest in payloads or (is_for_parent and is_new)):
                    yield DeclaredSbom.from_reference(domain, reference)
