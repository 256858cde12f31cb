"""Finds references to a release, so that artifacts and payloads are not deleted while in use."""

from collections.abc import Callable, Container, Iterator
from functools import cache, partial
from itertools import chain
from typing import Any

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.desired.effective import StateDeclaration
from controller.fleet.revisions.history import histories_in
from controller.fleet.state_view import exists
from controller.fleet.supply.platforms import get_required_payloads, release_contents
from controller.fleet.supply.release_index import ReleaseIndex, VersionClaim, matches_version
from controller.fleet.twin.domain import get_live_subtree
from controller.readmodel.columns import CachedPredicate, Column, NodeColumns
from controller.readmodel.drift_cache import UNCACHEABLE
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.node_samples import sample_nodes
from controller.readmodel.row_groups import Rows, split_rows
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, NODE_ASSIGNMENT, POLICY_REVISION
from federation.events.identifiers import Key
from federation.state.dry_run import DryRunState
from federation.state.scan import StateScan
from federation.state.state import FederationState


def find_release_use(state: FederationState, nodes: LiveColumns, release: VersionClaim) -> str:
    """Returns a description of a policy revision or node that uses `release`, or "" if the release is unused.

    Raises `NodeIndexBehind` if `nodes` is too far behind to tell.
    """
    domains = get_live_subtree(state, release.domain)
    uses = chain(_uses_in_policies(state, domains, release), _uses_in_nodes(state, nodes, domains, release))
    return next(uses, "")


def find_payload_use(state: FederationState, nodes: LiveColumns, own_domain: str, digest: str) -> str:
    """Returns a description of a resource that uses the payload, or "" if the payload is unused.

    Searches `own_domain`, its ancestors and its descendants. Raises `NodeIndexBehind` like `find_release_use`.
    """
    index, encoded_digest = ReleaseIndex(state), digest.encode()
    artifacts = [
        artifact
        for domain in dict.fromkeys((*index.path(own_domain), *get_live_subtree(state, own_domain)))
        for artifact in index.all_artifacts(domain)
        if encoded_digest in artifact.write.raw
        and any(digest in get_required_payloads(content) for content in release_contents(artifact.write.body()))
    ]
    for artifact in artifacts:
        if artifact.exists:
            return f"{artifact.name} references it"
    for claim in dict.fromkeys(artifact.claim for artifact in artifacts):
        subtree_root = own_domain if claim.domain in index.path(own_domain) else claim.domain
        if use := find_release_use(state, nodes, claim._replace(domain=subtree_root)):
            return use
    return ""


def _uses_in_policies(state: FederationState, domains: list[str], release: VersionClaim) -> Iterator[str]:
    for history in chain.from_iterable(histories_in(state, domain) for domain in domains):
        for revision in history.revisions_with_releases:
            if _references_release(revision.spec, release):
                revision_prefix = "" if revision is history.latest else f"revision {revision.id} of "
                yield f"{revision_prefix}{history.name} declares version {release.version}"


def _uses_in_nodes(
    state: FederationState, nodes: LiveColumns, domains: list[str], release: VersionClaim
) -> Iterator[str]:
    """Yields a description of nodes that run `release`, or have it as their override, assignment or rollback target."""
    state_view = StateScan(state)
    get_assignments = cache(partial(Assignments, state_view))
    encoded_ids = [revision.encode() for revision in _find_revisions_using(state_view, release)]

    def names_revision(assignment: bytes) -> bool:
        # Revision IDs appear literally in events and outlines, so neither needs decoding.
        return any(encoded_id in assignment for encoded_id in encoded_ids)

    select_rows = partial(_select_rows, release, names_revision)
    samples = sample_nodes(state, nodes, domains, select_rows, include_observed=True)
    for domain, subject in chain(samples, _iter_assumed_overrides(state, set(domains))):
        actual = ACTUAL_STATE.read(state_view, domain, subject)
        if actual and any(
            matches_version(release, component.version, component.name) for component in actual.components
        ):
            yield f"{subject} runs version {release.version}"
        desired = DESIRED_STATE.read(state_view, domain, subject)
        if desired and _references_release(desired, release):
            yield f"{subject} has desired version {release.version}"
        writes = state_view.siblings(Key(domain, subject, NODE_ASSIGNMENT))
        if any(names_revision(write.raw) for write in writes) and any(
            matches_version(release, version, name)
            for name, version in get_assignments(domain).read_node(subject).releases()
        ):
            yield f"{subject} has version {release.version} in its current or previous assignment"


def _iter_assumed_overrides(state: FederationState, domains: Container[str]) -> Iterator[tuple[str, str]]:
    """Yields the nodes whose override a dry run has written. It may have deleted them since."""
    for domain, subject in state.overridden_nodes if isinstance(state, DryRunState) else ():
        if domain in domains and exists(state, domain, subject):
            yield domain, subject


def _select_rows(
    release: VersionClaim, names_revision: Callable[[bytes], bool], columns: NodeColumns, rows: Rows
) -> Iterator[int]:
    """Yields the rows that show `release`, then one of each group of equivalent rows whose assignment may use it."""

    def where(name: str, predicate: Callable[[Any], bool]) -> Column:
        by_code = CachedPredicate(predicate).evaluate(columns.values[name])
        return by_code.take(columns.column(name, rows))

    matches = partial(matches_version, release)
    is_running = where(
        "installed", lambda installed: any(matches(release.version, release.component) for release in installed)
    )
    is_declared = where("declared", lambda declared: any(matches(version, name) for name, version in declared if name))
    yield from rows[is_running | is_declared]
    assigned = rows[where("steps", names_revision)]
    # The first node normally uses the release, which saves sorting the others.
    yield from assigned[:1]
    keys = (columns.column(name, assigned) for name in ("domain", "steps", "tags", "inputs"))
    for group in split_rows(assigned, *keys):
        yield from group if columns.column("inputs").item(group[0]) == UNCACHEABLE else group[:1]


def _find_revisions_using(state_view: StateScan, release: VersionClaim) -> Iterator[str]:
    for domain in state_view.state.authority.list_related([release.domain]):
        for subject in state_view.state.iter_subjects(domain, "revisions"):
            record = POLICY_REVISION.read(state_view, domain, subject)
            if record is not None and _references_release(record.spec, release):
                yield subject.partition(".")[2]


def _references_release(spec: StateDeclaration, release: VersionClaim) -> bool:
    return any(matches_version(release, spec.components[name].target_version, name) for name in spec.components)
