"""Finds the contents that a subtree needs: of each version that is desired there, those of its nodes' platforms."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator
from typing import NamedTuple

from controller.fleet.facts import exists
from controller.fleet.rollout.wanted import report_of
from controller.fleet.rollout.ways_back import undoable_in, ways_back
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import content_for, contents_of, payloads_of, platform_of
from controller.fleet.twin.domain import nodes_in
from controller.fleet.twin.effective import (
    Level,
    component_type_of,
    effective_state,
    effective_state_of_all,
    policies_along,
    versions_in,
)
from federation.events.aspects import ARTIFACT, ROLLOUT, ROLLOUT_RUN
from federation.state.scan import Scan
from federation.state.state import State
from souverix.v1 import artifact_pb2, release_pb2, rollout_pb2

#: Nodes that are read before other tasks may run.
NODES_PER_SLICE = 200

_ENDED = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_ABORTED)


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
    #: Empty: not known, so it may be any that has the version.
    component: str
    version: str
    machine: _Machine


async def needed_in(state: State, root_domain: str) -> list[Content]:
    """Returns the contents of the versions that are desired in a domain and below.

    These are the versions of the nodes known here, and those that policies and rollouts may bring to any node, and
    those to which an undo would lead. A zone without a link may have nodes that are not known here yet: if none
    is, it gets all platforms.
    """
    if next(iter(state.subjects_everywhere("artifacts")), None) is None:
        return []
    supply_policy = AdmissionPolicy(state, 0)
    domains = list(state.authority.subtree_of(root_domain))
    wanted, machines = set[_Wanted](), defaultdict[str, set[_Machine]](set)
    for domain in domains:
        along, own = policies_along(state, domain), set[_Machine]()
        undoable = undoable_in(state, domain)
        changing = {f.component for each in _targets(state, domain) for f in versions_in(each)}
        async for facts, subject, machine in _nodes(state, domain):
            own.add(machine)
            desired = effective_state(facts, domain, subject, along, supply_policy).desired
            main = component_type_of(facts, domain, subject)
            for declared, version in versions_in(desired).items():
                wanted.add(_Wanted(domain, declared.component or main, version, machine))
            for _, component, version in ways_back(facts, domain, subject, undoable):
                wanted.add(_Wanted(domain, component, version, machine))
            # Without a link, an attempt is heard of too late. Its way back will be what the node runs now.
            for name in changing:
                if running := report_of(facts, domain, subject).release(name)[0]:
                    wanted.add(_Wanted(domain, name or main, running, machine))
        for ancestor in state.authority.path_of(domain) or (domain,):
            machines[ancestor] |= own
    wanted |= {
        _Wanted(domain, declared.component, version, machine)
        for domain in domains
        for level in (
            effective_state_of_all(policies_along(state, domain)).desired,
            *_targets(state, domain),
        )
        for declared, version in versions_in(level).items()
        for machine in machines[domain] or [_Machine()]
    }
    return _distinct(content for each in wanted for content in _contents(supply_policy, each))


async def payloads_for_undo(state: State, root_domain: str) -> dict[str, str]:
    """Returns the payloads that undos would need in a domain and below, each with a rollout that keeps it."""
    wanted: dict[_Wanted, str] = {}
    for domain in list(state.authority.subtree_of(root_domain)):
        if undoable := undoable_in(state, domain):
            async for facts, subject, machine in _nodes(state, domain):
                for rollout, component, version in ways_back(facts, domain, subject, undoable):
                    wanted[_Wanted(domain, component, version, machine)] = rollout
    supply_policy = AdmissionPolicy(state, 0)
    return {
        digest: rollout
        for each, rollout in wanted.items()
        for content in _contents(supply_policy, each)
        for digest in payloads_of(content.of_platform)
    }


def declared_with(state: State, digests: Collection[str]) -> list[Content]:
    """Returns the contents that some digests name, of all releases that are known here."""
    specs = (
        ARTIFACT.read(state, domain, subject)
        for domain, subject in (state.subjects_everywhere("artifacts") if digests else ())
        if exists(state, domain, subject)
    )
    contents = (Content(spec, each) for spec in filter(None, specs) for each in spec.platforms)
    return _distinct(content for content in contents if content.is_among(digests))


async def _nodes(state: State, domain: str) -> AsyncIterator[tuple[Scan, str, _Machine]]:
    """Yields the subject and the platform of each node of a domain, with the facts to read it from."""
    for number, subject in enumerate([each.subject for each in nodes_in(state, domain)]):
        if not number % NODES_PER_SLICE:
            await asyncio.sleep(0)
            facts = Scan(state)
        platform = platform_of(facts, domain, subject)
        yield facts, subject, _Machine(platform.architecture, platform.hardware_model)


def _targets(state: State, domain: str) -> Iterator[Level]:
    """Yields what rollouts may still bring to the nodes of a domain."""
    along = policies_along(state, domain)
    for ancestor in state.authority.path_of(domain) or (domain,):
        for subject in state.subjects_of(ancestor, "rollouts"):
            spec = ROLLOUT.read(state, ancestor, subject)
            run = ROLLOUT_RUN.read(state, ancestor, subject)
            has_ended = run is not None and run.state in _ENDED
            if spec is not None and not has_ended and exists(state, ancestor, subject):
                yield spec.target
                yield from (each.spec for each in along if each.policy == spec.target.policy)


def _contents(supply_policy: AdmissionPolicy, wanted: _Wanted) -> Iterator[Content]:
    domain, component, version, machine = wanted
    for each in [component] if component else supply_policy.components_with(domain, version):
        # Several artifacts can declare one release, each with some of its platforms.
        for artifact in supply_policy.release_artifacts(domain, version, each):
            spec = artifact.write.body()
            if not machine.architecture:
                yield from (Content(spec, one) for one in contents_of(spec))
            elif content := content_for(spec, release_pb2.Platform(**machine._asdict())):
                yield Content(spec, content)
                break


def _distinct(contents: Iterator[Content]) -> list[Content]:
    by_bytes = {
        (each.release.digest, each.of_platform.SerializeToString(deterministic=True)): each
        for each in contents
        if each.of_platform.digest
    }
    return [by_bytes[key] for key in sorted(by_bytes)]
