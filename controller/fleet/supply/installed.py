"""What is installed on a node, compared with the releases of its versions (decision 137).

A version is only a text. So a component counts as verified only if the digest that the node has measured is that of a
verified release.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple

from controller.fleet.facts import Facts
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import contents_of, installed_digest
from souverix.v1 import node_pb2, release_pb2, supply_chain_pb2
from souverix.v1.supply_chain_pb2 import (
    COMPONENT_VERDICT_UNKNOWN,
    COMPONENT_VERDICT_UNVERIFIED,
    COMPONENT_VERDICT_VERIFIED,
)

#: Stands in place of the digest of a component whose files are damaged.
DAMAGED: Final = "damaged"

#: The verdict on a node is the first of these that one of its components has.
WORST_FIRST: Final = (
    COMPONENT_VERDICT_UNVERIFIED,
    COMPONENT_VERDICT_UNKNOWN,
    COMPONENT_VERDICT_VERIFIED,
)

#: With this health, a component without a version may be installed all the same.
_UNCLEAR: Final = (node_pb2.RUNTIME_HEALTH_UNKNOWN, node_pb2.RUNTIME_HEALTH_FAILED)


class Installed(NamedTuple):
    """What a node reports of one component."""

    component: str
    #: Empty: the node cannot tell.
    version: str
    #: Measured, or `DAMAGED`. Empty: not known.
    digest: str = ""


class Match(enum.Enum):
    """How what was measured compares with the release of a version."""

    NO_RELEASE = enum.auto()
    UNKNOWN = enum.auto()
    SAME = enum.auto()
    OTHER = enum.auto()


class Comparison(NamedTuple):
    """The result of comparing one component."""

    match: Match
    #: Why it is not `SAME`, for people.
    reason: str = ""
    #: The content of the release that was measured. None unless it is `SAME`.
    content: release_pb2.PlatformContent | None = None


def installed_in(component: node_pb2.ComponentState) -> Installed:
    """Returns what is installed of a reported component."""
    digest = DAMAGED if component.damage else component.digest
    return Installed(component.name, component.version, digest)


def installed_on(actual: node_pb2.ActualState) -> tuple[Installed, ...]:
    """Returns the components in a report, except those of which nothing is installed."""
    present = (each for each in actual.components if each.version or each.health in _UNCLEAR)
    return tuple(map(installed_in, present))


def compare_content(
    supply_policy: AdmissionPolicy, domain: str, installed: Installed
) -> Comparison:
    """Compares what was measured with the release of its version in a domain. Each of its platforms counts."""
    component, version, digest = installed
    if digest == DAMAGED:
        return Comparison(Match.OTHER, "its files are damaged")
    artifact = supply_policy.artifact(domain, version, component, digest)
    if artifact is None:
        return Comparison(Match.NO_RELEASE, "its version has no artifact")
    coverage, spec, _ = artifact
    if not digest:
        return Comparison(Match.UNKNOWN, "the node does not measure its content")
    for content in contents_of(spec):
        if installed_digest(content) == digest:
            return Comparison(Match.SAME, content=content)
    if spec.kind == supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE and not spec.platforms:
        return Comparison(Match.UNKNOWN, f"{coverage.artifact} names no image id to compare with")
    return Comparison(Match.OTHER, f"{digest} is not the content of {coverage.artifact}")


def verdict_on(
    supply_policy: AdmissionPolicy, domain: str, installed: Installed
) -> tuple[supply_chain_pb2.ComponentVerdict, str]:
    """Returns whether a component is verified in a domain, and for people why not."""
    if not installed.version:
        return COMPONENT_VERDICT_UNKNOWN, "the node cannot tell what is installed"
    component, version, digest = installed
    artifact = supply_policy.artifact(domain, version, component, digest)
    coverage = artifact[0] if artifact else supply_policy.coverage(domain, version, component)
    if not coverage.is_verified:
        return COMPONENT_VERDICT_UNVERIFIED, coverage.message
    match, reason, _ = compare_content(supply_policy, domain, installed)
    if match is Match.SAME:
        return COMPONENT_VERDICT_VERIFIED, ""
    return (
        COMPONENT_VERDICT_UNVERIFIED if match is Match.OTHER else COMPONENT_VERDICT_UNKNOWN,
        reason,
    )


def has_other_content(
    facts: Facts, domain: str, actual: node_pb2.ActualState, versions: Mapping[str, str]
) -> bool:
    """Tells whether a node has one of some versions, but damaged or with another content. They are by component."""
    measured = [each for each in map(installed_in, actual.components) if each.digest]
    if not measured:
        return False
    supply_policy = AdmissionPolicy(facts, 0)
    return any(
        compare_content(supply_policy, domain, each).match is Match.OTHER
        for each in measured
        if each.version == versions.get(each.component)
    )
