"""Finds candidate base files for a delta download: other releases of the same component and platform."""

from collections.abc import Collection, Iterator

from controller.fleet.state_view import exists
from controller.fleet.supply.platforms import format_platform, release_contents
from federation.events.aspects import ARTIFACT
from federation.events.identifiers import Key
from federation.state.state import FederationState


def find_delta_base_digests(state: FederationState, reader_domains: Collection[str], digest: str) -> set[str]:
    """Returns the digests of the payloads that can serve as the base for a delta download of payload `digest`.

    Only artifacts in `reader_domains` and their ancestors are considered.
    """
    table = state.authority
    domains = {ancestor for reader in reader_domains for ancestor in table.get_path(reader) or (reader,)}
    targets = {
        (component, platform)
        for component, platform, file_digest in _iter_artifact_files(state, domains, digest)
        if file_digest == digest
    }
    return {
        file_digest
        for target_component in {component for component, _ in targets}
        for component, platform, file_digest in _iter_artifact_files(state, domains, target_component)
        if (component, platform) in targets and file_digest != digest
    }


def _iter_artifact_files(state: FederationState, domains: Collection[str], text: str) -> Iterator[tuple[str, str, str]]:
    """Yields (component, platform, digest) for each file of the artifacts whose encoded event contains `text`."""
    needle = text.encode()
    for domain in domains:
        for subject in state.iter_subjects(domain, "artifacts"):
            winner = state.winner(Key(domain, subject, ARTIFACT))
            if winner is not None and needle in winner.raw and exists(state, domain, subject):
                spec = winner.body()
                for content in release_contents(spec):
                    if not content.image_id:
                        yield spec.component, format_platform(content.platform), content.digest
