"""Finds the files from which a delta to a payload may lead: the other releases of its component, for its platform."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from controller.fleet.facts import exists
from controller.fleet.supply.platforms import contents_of, name_of
from federation.events.aspects import ARTIFACT
from federation.events.identifiers import Key
from federation.state.state import FederationState


def other_releases(state: FederationState, readers: Collection[str], digest: str) -> set[str]:
    """Returns their digests, by the artifacts of the domains `readers` and of those above them."""
    table = state.authority
    domains = {above for reader in readers for above in table.path_of(reader) or (reader,)}
    own = {
        (component, platform)
        for component, platform, file in _files(state, domains, digest)
        if file == digest
    }
    return {
        file
        for wanted in {component for component, _ in own}
        for component, platform, file in _files(state, domains, wanted)
        if (component, platform) in own and file != digest
    }


def _files(
    state: FederationState, domains: Collection[str], text: str
) -> Iterator[tuple[str, str, str]]:
    """Yields component, platform and digest of files. Only artifacts whose event contains a text are decoded."""
    needle = text.encode()
    for domain in domains:
        for subject in state.subjects_of(domain, "artifacts"):
            winner = state.winner(Key(domain, subject, ARTIFACT))
            if winner is not None and needle in winner.raw and exists(state, domain, subject):
                spec = winner.body()
                for content in contents_of(spec):
                    if not content.image_id:
                        yield spec.component, name_of(content.platform), content.digest
