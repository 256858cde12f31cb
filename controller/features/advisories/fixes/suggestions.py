"""Finds the release that fixes a vulnerability, and the command that rolls it out."""

import asyncio
import functools
import math
from collections.abc import Callable
from typing import Final, NamedTuple

from controller.features.advisories.fixes.commands import Command, Fix, FixCommands
from controller.features.advisories.fixes.releases import (
    PENDING_SBOM_HINT,
    FindingsLoader,
    ReleaseFindings,
    find_severity_violation,
    format_list,
)
from controller.features.advisories.fixes.selection import AffectedNodes, needs_attention
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.supply.platforms import format_platform, read_node_platform, select_content
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.state.state import FederationState
from souverix.component_versions import is_downgrade
from souverix.v1 import artifact_pb2, release_pb2
from souverix.version_order import version_sort_key

#: Maximum number of affected nodes examined to choose a command. Other nodes are sampled once these are fixed.
SAMPLE_SIZE: Final = 20

#: Maximum number of packages, reasons or other vulnerabilities listed in an attention item.
MAX_NAMES_PER_ITEM: Final = 3

#: The number of node platforms read before yielding to the event loop.
NODES_PER_SLICE: Final = 200

_SAFE_EXPOSURES: Final = (artifact_pb2.EXPOSURE_NOT_AFFECTED, artifact_pb2.EXPOSURE_SUPPRESSED)


class FixSuggestion(NamedTuple):
    """A suggested fix for a vulnerable component, or an explanation of why no fix is available."""

    text: str
    #: The `souverixctl` arguments that deploy the fix. Empty if there is no suitable release.
    command: Command = ()


class FixFinder:
    """Finds releases that fix vulnerabilities. Caches artifacts and their findings, so create a new instance for each
    pass.
    """

    def __init__(
        self,
        state: FederationState,
        home_domain: str,
        load_findings: FindingsLoader,
        node_id_at_row: Callable[[int], str],
        now_ms: int,
    ) -> None:
        self._state, self._load_findings, self._node_id_at_row = state, load_findings, node_id_at_row
        self._platform = functools.cache(self._read_platform)
        self._supply_policy = SupplyPolicyEvaluator(state, now_ms)
        self._commands = FixCommands(state, self._supply_policy, home_domain)
        self._findings_cache: dict[ReviewedRelease, ReleaseFindings] = {}
        self._cached_later_releases = functools.cache(self._later_releases)
        #: Whether an SBOM was missing. Its arrival produces no event, so the caller must poll.
        self.has_missing_sboms = False

    async def suggest(self, affected_nodes: AffectedNodes) -> FixSuggestion:
        """Suggests the lowest release that fixes a vulnerability, preferring releases that raise no other items.

        A candidate must be verified, be newer than every affected version, support the nodes' platforms, and satisfy
        the severity limits. Raises `OSError`.
        """
        domain, component = affected_nodes.domain, affected_nodes.component
        fallback, blocker = None, ""
        for version, release, is_verified in self._cached_later_releases(domain, component, affected_nodes.versions):
            findings, name = await self._get_findings(release), f"{component} {version}"
            exposure = await findings.exposure(affected_nodes.vulnerability)
            if exposure == artifact_pb2.EXPOSURE_AFFECTED:
                continue
            if exposure not in _SAFE_EXPOSURES:
                gaps = format_list(findings.gaps, MAX_NAMES_PER_ITEM) or "its SBOM is inconclusive"
                blocker = f"cannot determine whether {name} is affected: {gaps}"
                if findings.has_pending_sbom:
                    blocker += PENDING_SBOM_HINT
            elif not is_verified:
                blocker = f"{name} would fix the vulnerability, but is not verified"
            elif unsupported_platforms := await self._unsupported_platforms(release.spec, affected_nodes):
                blocker = (
                    f"{name} would fix the vulnerability, but is not available for "
                    f"{format_list(unsupported_platforms, MAX_NAMES_PER_ITEM)}"
                )
            elif reason := await find_severity_violation(self._state, release, self._get_findings):
                blocker = reason
            else:
                is_fixed = exposure == artifact_pb2.EXPOSURE_NOT_AFFECTED
                text = f"{name} fixes it" if is_fixed else f"suppressed in {name}"
                if findings.gaps:
                    text += f" based on incomplete data ({format_list(findings.gaps, MAX_NAMES_PER_ITEM)})"
                sample = affected_nodes.rows[:: math.ceil(len(affected_nodes.rows) / SAMPLE_SIZE)].tolist()
                command = self._commands.suggest_command(
                    Fix(domain, component, version), map(self._node_id_at_row, sample)
                )
                other_ids = [id_ for id_, other in findings.affected.items() if needs_attention(other)]
                if not other_ids:
                    return FixSuggestion(text, command)
                fallback = fallback or FixSuggestion(
                    f"{text}, but is affected by {format_list(other_ids, MAX_NAMES_PER_ITEM)}", command
                )
        return fallback or FixSuggestion(
            blocker or f"no later release of {component} is known to fix the vulnerability"
        )

    def _later_releases(
        self, domain: str, component: str, running_versions: frozenset[str]
    ) -> list[tuple[str, ReviewedRelease, bool]]:
        """Returns (version, release, is_verified) for releases newer than all `running_versions`, lowest first."""
        index = self._supply_policy.index
        versions = {
            entry.claim.version
            for owner in index.path(domain)
            for entry in index.all_artifacts(owner)
            if entry.exists and entry.claim.component == component
        }
        newer_versions = (
            candidate
            for candidate in versions
            if all(is_downgrade(candidate, running_version) for running_version in running_versions)
        )
        releases = []
        for version in sorted(newer_versions, key=version_sort_key):
            if (artifact := self._supply_policy.artifact(domain, version, component)) is not None:
                coverage, spec, _ = artifact
                release = ReviewedRelease.from_spec(domain, coverage.artifact, spec)
                releases.append((version, release, coverage.is_verified))
        return releases

    async def _unsupported_platforms(self, spec: artifact_pb2.ArtifactSpec, affected_nodes: AffectedNodes) -> list[str]:
        """Returns the affected nodes' platforms that a release does not support. Unknown platforms are ignored."""
        platform_pairs = set[tuple[str, str]]()
        for start in range(0, len(affected_nodes.rows), NODES_PER_SLICE) if spec.platforms else ():
            rows = affected_nodes.rows[start : start + NODES_PER_SLICE].tolist()
            platform_pairs.update(self._platform(affected_nodes.domain, row) for row in rows)
            await asyncio.sleep(0)
        platforms = (
            release_pb2.Platform(architecture=architecture, hardware_model=model)
            for architecture, model in platform_pairs
            if architecture
        )
        return sorted(format_platform(platform) for platform in platforms if select_content(spec, platform) is None)

    def _read_platform(self, domain: str, row: int) -> tuple[str, str]:
        platform = read_node_platform(self._state, domain, f"nodes/{self._node_id_at_row(row)}")
        return platform.architecture, platform.hardware_model

    async def _get_findings(self, release: ReviewedRelease) -> ReleaseFindings:
        shared_key = release._replace(domain="")
        findings = self._findings_cache.get(shared_key) or self._findings_cache.get(release)
        if findings is None:
            findings = await self._load_findings(release)
            self._findings_cache[release if findings.depends_on_domain else shared_key] = findings
            self.has_missing_sboms |= findings.has_pending_sbom
        return findings
