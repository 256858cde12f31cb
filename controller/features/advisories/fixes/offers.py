"""Finds the release that fixes a vulnerability, and the command that rolls it out."""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import Callable
from typing import Final, NamedTuple

from controller.features.advisories.fixes.commands import Command, Fix, FixCommands
from controller.features.advisories.fixes.releases import (
    Find,
    ReleaseFindings,
    listed,
    why_above_limit,
)
from controller.features.advisories.fixes.selection import Affected, needs_attention
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import format_platform, read_node_platform, select_content
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, release_pb2
from souverix.versions import is_downgrade

#: Maximum number of affected nodes whose declarations an offer examines. The others follow once these are fixed.
SAMPLE_SIZE: Final = 20

#: Most packages, reasons or other vulnerabilities that an item names.
MAX_IN_ITEM: Final = 3

#: Nodes whose platforms are read before other tasks may run.
NODES_PER_SLICE: Final = 200

_FREE: Final = (artifact_pb2.EXPOSURE_NOT_AFFECTED, artifact_pb2.EXPOSURE_SUPPRESSED)


class Offer(NamedTuple):
    """What fixes a vulnerability in a component, or why nothing does."""

    text: str
    #: Arguments of `souverixctl`. Empty: there is no such release.
    command: Command = ()


class Offers:
    """The offers of one pass. It caches artifacts and their findings.

    `home` is the controller's own domain, and `id_of` returns the ID of the node in a row.
    """

    def __init__(
        self,
        state: FederationState,
        home: str,
        find: Find,
        id_of: Callable[[int], str],
        now_ms: int,
    ) -> None:
        self._state, self._find, self._id_of = state, find, id_of
        self._platform = functools.cache(self._platform_of)
        self._supply_policy = AdmissionPolicy(state, now_ms)
        self._commands = FixCommands(state, self._supply_policy, home)
        self._found: dict[ReviewedRelease, ReleaseFindings] = {}
        self._later = functools.cache(self._later_releases)
        #: Whether an SBOM was missing. No event tells that it has arrived.
        self.lacks_sboms = False

    async def of(self, affected: Affected) -> Offer:
        """Offers the lowest verified release that would get no item; else the lowest without this vulnerability.

        It is later than each affected version, has the nodes' platforms, and is within the severity limits.
        Raises `OSError`.
        """
        domain, component = affected.domain, affected.component
        fallback, blocker = None, ""
        for version, release, is_verified in self._later(domain, component, affected.versions):
            findings, name = await self._findings(release), f"{component} {version}"
            exposure = await findings.exposure(affected.vulnerability)
            if exposure == artifact_pb2.EXPOSURE_AFFECTED:
                continue
            if exposure not in _FREE:
                gaps = listed(findings.gaps, MAX_IN_ITEM) or "its SBOM does not tell"
                blocker = f"it is not known whether {name} has it: {gaps}"
                if findings.is_unread:
                    blocker += (
                        " (without a link, `bundle export --with-payload` at the parent brings it)"
                    )
            elif not is_verified:
                blocker = f"{name} would fix it, but is not verified"
            elif lacking := await self._lacking_platforms(release.spec, affected):
                blocker = f"{name} would fix it, but has nothing for {listed(lacking, MAX_IN_ITEM)}"
            elif reason := await why_above_limit(self._state, release, self._findings):
                blocker = reason
            else:
                is_fixed = exposure == artifact_pb2.EXPOSURE_NOT_AFFECTED
                text = f"{name} fixes it" if is_fixed else f"it is suppressed in {name}"
                if findings.gaps:
                    text += f" as far as is known ({listed(findings.gaps, MAX_IN_ITEM)})"
                sample = affected.rows[:: math.ceil(len(affected.rows) / SAMPLE_SIZE)].tolist()
                command = self._commands.command_for(
                    Fix(domain, component, version), map(self._id_of, sample)
                )
                others = [id_ for id_, each in findings.affected.items() if needs_attention(each)]
                if not others:
                    return Offer(text, command)
                fallback = fallback or Offer(
                    f"{text}, but has {listed(others, MAX_IN_ITEM)}", command
                )
        return fallback or Offer(blocker or f"no later release of {component} is known to fix it")

    def _later_releases(
        self, domain: str, component: str, running: frozenset[str]
    ) -> list[tuple[str, ReviewedRelease, bool]]:
        """Returns the later versions, lowest first, each with its release and whether that is verified."""
        index = self._supply_policy.index
        versions = {
            each.claim.version
            for owner in index.path(domain)
            for each in index.all_artifacts(owner)
            if each.exists and each.claim.component == component
        }
        later = sorted(each for each in versions if all(is_downgrade(each, old) for old in running))
        releases = []
        for version in sorted(later, key=functools.cmp_to_key(_compare)):
            if (artifact := self._supply_policy.artifact(domain, version, component)) is not None:
                coverage, spec, _ = artifact
                release = ReviewedRelease.of(domain, coverage.artifact, spec)
                releases.append((version, release, coverage.is_verified))
        return releases

    async def _lacking_platforms(
        self, spec: artifact_pb2.ArtifactSpec, affected: Affected
    ) -> list[str]:
        """Returns the known platforms of the nodes for which a release has no content."""
        distinct = set[tuple[str, str]]()
        for start in range(0, len(affected.rows), NODES_PER_SLICE) if spec.platforms else ():
            rows = affected.rows[start : start + NODES_PER_SLICE].tolist()
            distinct.update(self._platform(affected.domain, row) for row in rows)
            await asyncio.sleep(0)
        known = (release_pb2.Platform(architecture=a, hardware_model=m) for a, m in distinct if a)
        return sorted(format_platform(each) for each in known if select_content(spec, each) is None)

    def _platform_of(self, domain: str, row: int) -> tuple[str, str]:
        platform = read_node_platform(self._state, domain, f"nodes/{self._id_of(row)}")
        return platform.architecture, platform.hardware_model

    async def _findings(self, release: ReviewedRelease) -> ReleaseFindings:
        anywhere = release._replace(domain="")
        findings = self._found.get(anywhere) or self._found.get(release)
        if findings is None:
            findings = await self._find(release)
            self._found[release if findings.depends_on_domain else anywhere] = findings
            self.lacks_sboms |= findings.is_unread
        return findings


def _compare(first: str, second: str) -> int:
    return is_downgrade(first, second) - is_downgrade(second, first)
