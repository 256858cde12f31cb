"""Decides which SBOMs of artifacts an export contains, and which ones it asks its recipient for.

A child gets the SBOMs of the payloads in the bundle, and a parent those of the artifacts that are new to it. Each also
gets those that its last bundle has asked for.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from controller.fleet.supply.platforms import release_contents, select_sbom
from controller.sync.content.sboms import SbomExchange, may_send
from controller.sync.content.stored_sboms import DeclaredSbom, artifacts_of, declared_sbom
from federation.events.identifiers import Lane, StreamId
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import bundle_pb2


class SbomChoice(NamedTuple):
    """The SBOMs of an export, and those that the exporter lacks."""

    included: Collection[DeclaredSbom] = ()
    wanted: Collection[DeclaredSbom] = ()


async def choose_sboms(
    exchange: SbomExchange,
    scope: LinkScope,
    held: Mapping[StreamId, int],
    payloads: Collection[str],
    asked_for: Iterable[bundle_pb2.WantedSbom],
) -> SbomChoice:
    """Returns the choice for an export with some payloads, to a peer that has the events `held`. Raises `OSError`."""
    asked = (declared_sbom(scope.state, each.domain, each.digest) for each in asked_for)
    sboms = {*filter(None, asked), *_unasked(scope, held, payloads)}
    included = await exchange.stored_soon(sorted(s for s in sboms if may_send(scope, s.domain)))
    return SbomChoice(included, await exchange.wanted_from(scope))


def _unasked(
    scope: LinkScope, held: Mapping[StreamId, int], payloads: Collection[str]
) -> Iterator[DeclaredSbom]:
    is_for_parent = scope.peer_role is PeerRole.PARENT
    for domain in {*scope.above, *scope.table.subtree_of(scope.link)}:
        for write in artifacts_of(scope.state, domain):
            is_new = write.sequence > held.get(StreamId(domain, write.origin, Lane.STATE), 0)
            spec = write.body()
            for content in release_contents(spec):
                reference = select_sbom(spec, content)
                if reference.digest and (content.digest in payloads or (is_for_parent and is_new)):
                    yield DeclaredSbom.of(domain, reference)
