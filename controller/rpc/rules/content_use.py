"""Finds references to a release, so that artifacts and payloads are not deleted while in use."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.desired.effective import (
    StateDeclaration,
)
from controller.fleet.revisions.history import histories_in
from controller.fleet.supply.platforms import get_required_payloads, release_contents
from controller.fleet.supply.release_index import ReleaseIndex, VersionClaim, matches_version
from controller.fleet.twin.domain import get_live_subtree, nodes_in
from federation.events.aspects import (
    ACTUAL_STATE,
    DESIRED_STATE,
    NODE_ASSIGNMENT,
    POLICY_REVISION,
)
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from federation.state.state import FederationState


def find_release_use(state: FederationState, release: VersionClaim) -> str:
    """Returns a description of a policy revision or node that uses `release`, or "" if the release is unused."""
    domains = get_live_subtree(state, release.domain)
    uses = (
        find(state, domains, release)
        for find in (_uses_in_policies, _uses_in_nodes, _uses_in_assignments)
    )
    return next(chain.from_iterable(uses), "")


def find_payload_use(state: FederationState, own_domain: str, digest: str) -> str:
    """Returns a description of a resource that uses the payload, or "" if the payload is unused.

    Searches `own_domain`, its ancestors and its descendants.
    """
    index, encoded_digest = ReleaseIndex(state), digest.encode()
    artifacts = [
        artifact
        for domain in dict.fromkeys((*index.path(own_domain), *get_live_subtree(state, own_domain)))
        for artifact in index.all_artifacts(domain)
        if encoded_digest in artifact.write.raw
        and any(
            digest in get_required_payloads(content)
            for content in release_contents(artifact.write.body())
        )
    ]
    for artifact in artifacts:
        if artifact.exists:
            return f"{artifact.name} references it"
    for claim in dict.fromkeys(artifact.claim for artifact in artifacts):
        subtree_root = own_domain if claim.domain in index.path(own_domain) else claim.domain
        if use := find_release_use(state, claim._replace(domain=subtree_root)):
            return use
    return ""


def _uses_in_policies(
    state: FederationState, domains: list[str], release: VersionClaim
) -> Iterator[str]:
    for history in chain.from_iterable(histories_in(state, domain) for domain in domains):
        for revision in history.revisions_with_releases:
            if _references_release(revision.spec, release):
                revision_prefix = (
                    "" if revision is history.latest else f"revision {revision.id} of "
                )
                yield f"{revision_prefix}{history.name} declares version {release.version}"


def _uses_in_nodes(
    state: FederationState, domains: list[str], release: VersionClaim
) -> Iterator[str]:
    state_view, encoded_version = StateScan(state), release.version.encode()
    for domain in domains:
        for node in nodes_in(state_view, domain):
            desired = state_view.winner(Key(domain, node.subject, DESIRED_STATE))
            actual = state_view.winner(Key(domain, node.subject, ACTUAL_STATE))
            # The version appears verbatim in encoded events, so skip decoding events that do not contain it.
            if not any(
                write is not None and encoded_version in write.raw for write in (desired, actual)
            ):
                continue
            if actual and any(
                matches_version(release, component.version, component.name)
                for component in actual.body().components
            ):
                yield f"{node.subject} runs version {release.version}"
            if desired and _references_release(desired.body(), release):
                yield f"{node.subject} has desired version {release.version}"


def _uses_in_assignments(
    state: FederationState, domains: list[str], release: VersionClaim
) -> Iterator[str]:
    """Yields a description of each node whose current assignment or rollback target uses `release`."""
    state_view = StateScan(state)
    # Revision IDs appear literally in the events, so only the assignments that contain one need decoding.
    encoded_ids = [
        revision_id.encode() for revision_id in _find_revisions_using(state_view, release)
    ]
    for domain in domains if encoded_ids else ():
        assignments = Assignments(state_view, domain)
        for node in nodes_in(state_view, domain):
            writes = state_view.siblings(Key(domain, node.subject, NODE_ASSIGNMENT))
            if any(
                encoded_id in write.raw for write in writes for encoded_id in encoded_ids
            ) and any(
                matches_version(release, version, name)
                for name, version in assignments.read_node(node.subject).releases()
            ):
                yield f"{node.subject} has version {release.version} in its current or previous assignment"


def _find_revisions_using(state_view: StateScan, release: VersionClaim) -> Iterator[str]:
    for domain in state_view.state.authority.list_related([release.domain]):
        for subject in state_view.state.iter_subjects(domain, "revisions"):
            record = POLICY_REVISION.read(state_view, domain, subject)
            if record is not None and _references_release(record.spec, release):
                yield subject.partition(".")[2]


def _references_release(spec: StateDeclaration, release: VersionClaim) -> bool:
    return any(
        matches_version(release, spec.components[name].target_version, name)
        for name in spec.components
    )
