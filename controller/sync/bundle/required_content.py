"""Determines which release content a subtree needs, based on its desired versions and its nodes' platforms."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Container, Iterator
from itertools import islice
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.desired.effective import (
    StateDeclaration,
    effective_state,
    get_declared_versions,
    get_policies_on_path,
    merge_untagged_policies,
)
from controller.fleet.revisions.history import histories_on_path
from controller.fleet.state_view import exists
from controller.fleet.supply.platforms import (
    get_required_payloads,
    read_node_platform,
    release_contents,
    select_content,
)
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.domain import nodes_in
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.hops import estimate_air_gap_delay_ms
from federation.events.aspects import ARTIFACT
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, release_pb2

#: Number of nodes to process before yielding to the event loop.
NODES_PER_SLICE = 200


class ReleaseContent(NamedTuple):
    """The content of a release for one platform."""

    release: artifact_pb2.ArtifactSpec
    platform_content: release_pb2.PlatformContent

    def matches_any(self, digests: Collection[str]) -> bool:
        """Returns whether `digests` contains the digest of this content or of its release."""
        return self.release.digest in digests or self.platform_content.digest in digests


class _NodePlatform(NamedTuple):
    """A node's platform. An empty architecture matches all platforms."""

    architecture: str = ""
    hardware_model: str = ""


class _ReleaseRequirement(NamedTuple):
    domain: str
    component: str
    version: str
    platform: _NodePlatform


async def find_required_content(
    state: FederationState, root_domain: str, silent_domains: Container[str] = ()
) -> list[ReleaseContent]:
    """Returns the release content that the subtree of `root_domain` needs.

    This covers the desired, assigned and previous versions of all known nodes, and every version that a policy may roll
    out. A domain that has no known nodes, or is one of `silent_domains`, may have nodes with any tags and platform. It
    gets the releases of all its policies, for all platforms.
    """
    if next(iter(state.iter_subjects_in_all_domains("artifacts")), None) is None:
        return []
    supply_policy = SupplyPolicyEvaluator(state, 0)
    domains = list(state.authority.list_subtree(root_domain))
    requirements, platforms = set[_ReleaseRequirement](), defaultdict[str, set[_NodePlatform]](set)
    for domain in domains:
        inherited_policies, domain_platforms = get_policies_on_path(state, domain), set[_NodePlatform]()
        changing_components = {
            field.component
            for target in _iter_target_revisions(state, domain)
            for field in get_declared_versions(target)
        }
        async for node, platform in _iter_nodes(state, domain, supply_policy):
            domain_platforms.add(platform)
            desired = effective_state(node.state_view, domain, node.subject, inherited_policies).desired
            releases = node.releases() | {
                (field.component, target_version) for field, target_version in get_declared_versions(desired).items()
            }
            # A disconnected zone reports rollout progress late, so include the running version, which will become the
            # rollback target.
            releases |= {
                (component.name, component.version)
                for component in node.report.actual.components
                if component.name in changing_components
            }
            requirements.update(_ReleaseRequirement(domain, *release, platform) for release in releases)
        for ancestor in state.authority.get_path(domain) or (domain,):
            platforms[ancestor] |= domain_platforms
    for domain in domains:
        policies = get_policies_on_path(state, domain)
        specs: list[StateDeclaration] = [
            merge_untagged_policies(policies).desired,
            *_iter_target_revisions(state, domain),
        ]
        if domain in silent_domains or not platforms[domain]:
            specs += (policy.spec for policy in policies if policy.spec.tags)
            platforms[domain] = {_NodePlatform()}
        requirements |= {
            _ReleaseRequirement(domain, declared.component, version, platform)
            for spec in specs
            for declared, version in get_declared_versions(spec).items()
            for platform in platforms[domain]
        }
    return _deduplicate(
        content for requirement in requirements for content in _resolve_content(supply_policy, requirement)
    )


def find_silent_domains(state: FederationState, root_domain: str, freshness: Freshness) -> set[str]:
    """Returns the air-gapped domains in a subtree that have not reported for so long that their nodes are unknown."""
    tree = state.authority
    return {
        domain
        for domain in tree.list_subtree(root_domain)
        if (delay_ms := estimate_air_gap_delay_ms(tree, freshness.own_domain, domain))
        and (freshness.as_of_ms(domain) or 0) < freshness.now_ms - delay_ms
    }


async def find_rollback_payloads(state: FederationState, root_domain: str) -> dict[str, str]:
    """Returns the payloads needed for rollbacks in a subtree, as a map from digest to the policy or node using it."""
    supply_policy, requirements = SupplyPolicyEvaluator(state, 0), dict[_ReleaseRequirement, str]()
    for domain in list(state.authority.list_subtree(root_domain)):
        histories, platforms = histories_on_path(state, domain), set[_NodePlatform]()
        if all(len(history.revisions) < 2 for history in histories):
            continue
        async for node, platform in _iter_nodes(state, domain, supply_policy):
            platforms.add(platform)
            for release in node.releases() if node.record.pins else ():
                requirements[_ReleaseRequirement(domain, *release, platform)] = node.subject
        requirements |= {
            _ReleaseRequirement(domain, field.component, version, platform): history.name
            for history in histories
            for revision in history.revisions_with_releases[1:]
            for field, version in get_declared_versions(revision.spec).items()
            for platform in platforms
        }
    return {
        digest: dependent
        for requirement, dependent in requirements.items()
        for content in _resolve_content(supply_policy, requirement)
        for digest in get_required_payloads(content.platform_content)
    }


def find_content_by_digest(state: FederationState, digests: Collection[str]) -> list[ReleaseContent]:
    """Returns the content of all known releases that matches any of `digests`."""
    specs = (
        ARTIFACT.read(state, domain, subject)
        for domain, subject in (state.iter_subjects_in_all_domains("artifacts") if digests else ())
        if exists(state, domain, subject)
    )
    contents = (ReleaseContent(spec, platform) for spec in filter(None, specs) for platform in spec.platforms)
    return _deduplicate(content for content in contents if content.matches_any(digests))


async def _iter_nodes(
    state: FederationState, domain: str, supply_policy: SupplyPolicyEvaluator
) -> AsyncIterator[tuple[AssignedNode, _NodePlatform]]:
    """Yields each node of a domain with its platform."""
    subjects = state.iter_subjects(domain, "nodes")
    while batch := list(islice(subjects, NODES_PER_SLICE)):
        state_view = StateScan(state, batch)
        assignments = Assignments(state_view, domain, supply_policy)
        for node in nodes_in(state_view, domain, batch):
            platform = read_node_platform(state_view, domain, node.subject)
            yield (assignments.read_node(node.subject), _NodePlatform(platform.architecture, platform.hardware_model))
        await asyncio.sleep(0)


def _iter_target_revisions(state: FederationState, domain: str) -> Iterator[StateDeclaration]:
    """Yields the policy revisions that a rollout, rollback or approval may apply to a domain's nodes."""
    for history in histories_on_path(state, domain):
        if history.is_staged or history.awaits_approval:
            yield from (revision.spec for revision in (history.latest, history.target, history.stable) if revision)


def _resolve_content(
    supply_policy: SupplyPolicyEvaluator, requirement: _ReleaseRequirement
) -> Iterator[ReleaseContent]:
    domain, component, version, platform = requirement
    # A release's platforms can be split across several artifacts.
    for artifact in supply_policy.release_artifacts(domain, version, component):
        spec = artifact.write.body()
        if not platform.architecture:
            yield from (ReleaseContent(spec, platform_content) for platform_content in release_contents(spec))
        elif content := select_content(spec, release_pb2.Platform(**platform._asdict())):
            yield ReleaseContent(spec, content)
            break


def _deduplicate(contents: Iterator[ReleaseContent]) -> list[ReleaseContent]:
    by_bytes = {
        (content.release.digest, content.platform_content.SerializeToString(deterministic=True)): content
        for content in contents
        if content.platform_content.digest
    }
    return [by_bytes[key] for key in sorted(by_bytes)]
