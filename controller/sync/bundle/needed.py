"""Finds the contents that a subtree needs: of each version that is desired there, those of its nodes' platforms."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.desired.effective import (
    StateDeclaration,
    effective_state,
    get_declared_versions,
    merge_untagged_policies,
    policies_on_path,
)
from controller.fleet.facts import exists
from controller.fleet.revisions.history import histories_along
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import (
    read_node_platform,
    release_contents,
    required_payloads,
    select_content,
)
from controller.fleet.twin.domain import nodes_in
from federation.events.aspects import ARTIFACT
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, release_pb2

#: Nodes that are read before other tasks may run.
NODES_PER_SLICE = 200


class Content(NamedTuple):
    """The content of a release for one platform."""

    release: artifact_pb2.ArtifactSpec
    of_platform: release_pb2.PlatformContent

    def is_among(self, digests: Collection[str]) -> bool:
        """Tells whether some digests name it, or its whole release."""
        return self.release.digest in digests or self.of_platform.digest in digests


class _Machine(NamedTuple):
    """The platform of a node. Without an architecture, it may be any."""

    architecture: str = ""
    hardware_model: str = ""


class _Wanted(NamedTuple):
    domain: str
    component: str
    version: str
    machine: _Machine


async def needed_in(state: FederationState, root_domain: str) -> list[Content]:
    """Returns the contents of the versions that are desired in a domain and below.

    These are the desired, assigned and previous versions of the known nodes, and the versions that policies may bring
    to any node. A disconnected zone may have nodes that are not known here; if none is known, it gets all platforms.
    """
    if next(iter(state.subjects_everywhere("artifacts")), None) is None:
        return []
    supply_policy = AdmissionPolicy(state, 0)
    domains = list(state.authority.subtree_of(root_domain))
    wanted, machines = set[_Wanted](), defaultdict[str, set[_Machine]](set)
    for domain in domains:
        along, own = policies_on_path(state, domain), set[_Machine]()
        changing = {
            f.component for each in _targets(state, domain) for f in get_declared_versions(each)
        }
        async for node, machine in _nodes(state, domain, supply_policy):
            own.add(machine)
            desired = effective_state(
                node.facts, domain, node.subject, along, supply_policy
            ).desired
            releases = node.releases() | {
                (f.component, v) for f, v in get_declared_versions(desired).items()
            }
            # A disconnected zone reports its steps too late. What a node runs now will be its rollback target.
            releases |= {
                (c.name, c.version) for c in node.report.actual.components if c.name in changing
            }
            wanted.update(_Wanted(domain, *each, machine) for each in releases)
        for ancestor in state.authority.path_of(domain) or (domain,):
            machines[ancestor] |= own
    wanted |= {
        _Wanted(domain, declared.component, version, machine)
        for domain in domains
        for level in (
            merge_untagged_policies(policies_on_path(state, domain)).desired,
            *_targets(state, domain),
        )
        for declared, version in get_declared_versions(level).items()
        for machine in machines[domain] or [_Machine()]
    }
    return _distinct(content for each in wanted for content in _contents(supply_policy, each))


async def payloads_for_undo(state: FederationState, root_domain: str) -> dict[str, str]:
    """Returns the payloads that rollbacks would need in a subtree, each with the policy or node that needs it."""
    supply_policy, wanted = AdmissionPolicy(state, 0), dict[_Wanted, str]()
    for domain in list(state.authority.subtree_of(root_domain)):
        histories, machines = histories_along(state, domain), set[_Machine]()
        if all(len(each.revisions) < 2 for each in histories):
            continue
        async for node, machine in _nodes(state, domain, supply_policy):
            machines.add(machine)
            for release in node.releases() if node.record.pins else ():
                wanted[_Wanted(domain, *release, machine)] = node.subject
        wanted |= {
            _Wanted(domain, field.component, version, machine): history.name
            for history in histories
            for revision in history.with_releases[1:]
            for field, version in get_declared_versions(revision.spec).items()
            for machine in machines
        }
    return {
        digest: user
        for each, user in wanted.items()
        for content in _contents(supply_policy, each)
        for digest in required_payloads(content.of_platform)
    }


def declared_with(state: FederationState, digests: Collection[str]) -> list[Content]:
    """Returns the contents that some digests name, of all releases that are known here."""
    specs = (
        ARTIFACT.read(state, domain, subject)
        for domain, subject in (state.subjects_everywhere("artifacts") if digests else ())
        if exists(state, domain, subject)
    )
    contents = (Content(spec, each) for spec in filter(None, specs) for each in spec.platforms)
    return _distinct(content for content in contents if content.is_among(digests))


async def _nodes(
    state: FederationState, domain: str, supply_policy: AdmissionPolicy
) -> AsyncIterator[tuple[AssignedNode, _Machine]]:
    """Yields each node of a domain with its platform."""
    for number, subject in enumerate([each.subject for each in nodes_in(state, domain)]):
        if not number % NODES_PER_SLICE:
            await asyncio.sleep(0)
            facts = StateScan(state)
            assignments = Assignments(facts, domain, supply_policy)
        platform = read_node_platform(facts, domain, subject)
        yield assignments.of(subject), _Machine(platform.architecture, platform.hardware_model)


def _targets(state: FederationState, domain: str) -> Iterator[StateDeclaration]:
    """Yields the revisions that a rollout, a rollback or an approval may bring to the nodes of a domain."""
    for history in histories_along(state, domain):
        if history.is_staged or history.awaits_approval:
            yield from (
                each.spec for each in (history.latest, history.target, history.stable) if each
            )


def _contents(supply_policy: AdmissionPolicy, wanted: _Wanted) -> Iterator[Content]:
    domain, component, version, machine = wanted
    # Several artifacts can declare one release, each with some of its platforms.
    for artifact in supply_policy.release_artifacts(domain, version, component):
        spec = artifact.write.body()
        if not machine.architecture:
            yield from (Content(spec, one) for one in release_contents(spec))
        elif content := select_content(spec, release_pb2.Platform(**machine._asdict())):
            yield Content(spec, content)
            break


def _distinct(contents: Iterator[Content]) -> list[Content]:
    by_bytes = {
        (each.release.digest, each.of_platform.SerializeToString(deterministic=True)): each
        for each in contents
        if each.of_platform.digest
    }
    return [by_bytes[key] for key in sorted(by_bytes)]
