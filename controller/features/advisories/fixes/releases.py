"""Reviews single releases: what an update fixes and brings, and whether a severity limit refuses one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

import grpc

from controller.errors.exceptions import ServiceError
from controller.features.advisories.feeds.distribution import Distribution
from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.matching.matcher import OTHER_ORIGINS
from controller.features.advisories.matching.matches import Matched
from controller.features.advisories.matching.messages import SEVERITIES
from controller.features.advisories.matching.survey import Survey
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.evaluation import Status
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES
from controller.fleet.desired.release_review import ReleaseChange, ReviewedRelease
from controller.sync.content.stored_sboms import DeclaredSbom
from federation.events.aspects import SUPPLY_POLICY
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, plan_pb2

#: Most vulnerabilities that a list or a refusal names, and most reasons in a plan. People do not read more.
MAX_NAMED: Final = 10
MAX_REASONS: Final = 8

#: Seconds for which a write waits for an SBOM and its feeds. A slow link must not stop a zone.
FETCH_S = 5.0

#: Seconds without such waits after one in vain. One call can review many releases.
SLOW_S: Final = 60.0

_LEVELS: Final = {severity: level for level, severity in SEVERITIES.items()}


class ReleaseFindings:
    """The vulnerabilities of one release. Making it blocks."""

    def __init__(self, survey: Survey) -> None:
        found = survey.vulnerabilities()
        self.survey = survey
        #: By id, worst first. Suppressed ones are left out.
        self.affected = {each.id: each for each in found if each.status is Status.AFFECTED}
        self.undecided = [each.id for each in found if each.status is Status.UNKNOWN]
        self.gaps = [each.reason for each in survey.gaps()]
        self.is_unread = bool(survey.unread())
        #: False: no suppression concerns it, so it is the same in all domains.
        self.depends_on_domain = any(survey.suppressions.mentions(each.ids) for each in found)
        self._exposures: dict[str, int] = {}

    async def exposure(self, id_: str) -> int:
        """Returns the worst `Exposure` of its platforms to a vulnerability, in the ecosystems of its advisories."""
        if id_ in self.affected:
            return artifact_pb2.EXPOSURE_AFFECTED
        if id_ not in self._exposures:
            self._exposures[id_] = await asyncio.to_thread(self._exposure, id_)
        return self._exposures[id_]

    def _exposure(self, id_: str) -> int:
        """An image has packages of several ecosystems. A missing feed of another one is a gap, but hides no fix.

        Distributions count as one here: an image on another base may have the same package with the same flaw.
        """
        named, matches = self.survey.look_up(id_), self.survey.matches
        families = {_family_of(key.ecosystem) for key in named.packages}
        origins = {
            key: each
            for key, each in matches.origins.items()
            if _family_of(key.ecosystem) in families or key == OTHER_ORIGINS
        }
        return replace(self.survey, matches=replace(matches, origins=origins)).exposure(id_)


def _family_of(ecosystem: str) -> str:
    """Returns the ecosystem of a language, or one name for all distributions, including those that OSV lacks."""
    known = ECOSYSTEMS.get(ecosystem)
    return ecosystem if known and known.type not in DISTRIBUTION_TYPES else "distributions"


Find = Callable[[ReviewedRelease], Awaitable[ReleaseFindings]]


async def why_above_limit(state: FederationState, release: ReviewedRelease, find: Find) -> str:
    """Returns which severity limit along its domain's path a release exceeds, for people; empty if none.

    What is suppressed in the domain of a limit counts. So a zone cannot lift the limit of a domain above.
    """
    for domain in state.authority.path_of(release.domain) or (release.domain,):
        policy = SUPPLY_POLICY.read(state, domain, f"domains/{domain}")
        if policy is None or not (limit := _LEVELS.get(policy.severity_limit)):
            continue
        affected = (await find(release._replace(domain=domain))).affected.values()
        levels = ((each.id, each.severity.level) for each in affected)
        if above := [f"{id_} ({level.name.lower()})" for id_, level in levels if level > limit]:
            spec = release.spec
            return (
                f"{spec.component} {spec.version} has {listed(above)}, and the severity limit of domain {domain} is "
                f"{limit.name.lower()}"
            )
    return ""


class Reviewer:
    """The `ReleaseReview` of one replica."""

    def __init__(
        self, state: FederationState, matches: LiveMatches, distribution: Distribution
    ) -> None:
        self._state, self._matches, self._distribution = state, matches, distribution
        #: Until when no review waits for a link, in monotonic seconds.
        self._slow_until_s = 0.0

    async def findings(self, release: ReviewedRelease) -> ReleaseFindings:
        """Returns the vulnerabilities of a release. Raises `OSError`."""
        survey = await self._matches.of_release(release.domain, release.artifact, release.spec)
        return await asyncio.to_thread(ReleaseFindings, survey)

    async def why_refused(self, release: ReviewedRelease) -> str:
        """See `ReleaseReview.why_refused`. Raises `ServiceError` while the release is not matched yet."""
        return await why_above_limit(self._state, release, self._current_findings)

    async def _fetch_for(self, release: ReviewedRelease) -> None:
        """A zone has neither SBOM nor feed for a release that it has never run. That must not lift the limit."""
        spec, owner = release.spec, release.artifact.split("/")[1]
        named = (spec.sbom, *(each.sbom for each in spec.platforms))
        sboms = {DeclaredSbom.of(owner, each) for each in named if each.digest}
        try:
            await asyncio.wait_for(self._distribution.fetch_for(sboms), FETCH_S)
        except TimeoutError:
            self._slow_until_s = time.monotonic() + SLOW_S

    async def _current_findings(self, release: ReviewedRelease) -> ReleaseFindings:
        if time.monotonic() >= self._slow_until_s:
            await self._fetch_for(release)
        findings = await self.findings(release)
        if not findings.survey.is_current:
            stores, cause = (
                findings.survey.stores,
                "advisories are still being matched; retry later",
            )
            if stores is not None and stores.feeds.damage:
                cause = f"the store of advisories cannot be read: {stores.feeds.damage}"
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "OVERLOADED",
                f"domain {release.domain} has a severity limit, and {cause}",
            )
        return findings

    async def compare(self, change: ReleaseChange) -> plan_pb2.VulnerabilityChange:
        """See `ReleaseReview.compare`."""
        if await self._matches.revision() is None:  # Without names, a plan says this only once.
            return plan_pb2.VulnerabilityChange(
                unknown=["this controller has no feed of advisories"]
            )
        component, before, after, *_ = change
        result = plan_pb2.VulnerabilityChange(
            component=component, from_version=before, to_version=after
        )
        old, new = [await self.findings(e) if e else None for e in (change.old, change.new)]
        had, has = (each.affected if each else {} for each in (old, new))
        fixed, unknown, suppressed = [], [], []
        for id_, matched in had.items():
            exposure = await new.exposure(id_) if new else None
            if exposure == artifact_pb2.EXPOSURE_NOT_AFFECTED:
                fixed.append(matched)
            elif exposure == artifact_pb2.EXPOSURE_SUPPRESSED:
                suppressed.append(id_)
            elif id_ not in has:
                unknown.append(id_)
        _fill(result.fixed, fixed)
        _fill(result.introduced, [each for id_, each in has.items() if id_ not in had])
        _fill(result.remaining, [each for id_, each in has.items() if id_ in had])
        unknown += new.undecided if new else ()
        reasons = [f"whether version {after} has {listed(unknown)}"] if unknown else []
        if suppressed:
            reasons.append(
                f"version {after}: suppressed, but not known to be fixed: {listed(suppressed)}"
            )
        reasons += [f"version {after}: {gap}" for gap in (new.gaps if new else ["no artifact"])]
        if before:
            gaps = old.gaps if old else ["the nodes have measured no declared release"]
            reasons += [f"version {before}: {gap}" for gap in gaps]
        surveys = [each.survey for each in (old, new) if each]
        if not all(each.is_current for each in surveys):
            reasons.insert(0, "newer advisories are still being matched")
        result.unknown.extend(reasons[:MAX_REASONS])
        feeds = (feed for each in surveys for feed in each.feeds if feed.HasField("content_time"))
        if times_ms := [feed.content_time.ToMilliseconds() for feed in feeds]:
            result.feed_time.FromMilliseconds(min(times_ms))
        return result


def listed(names: Iterable[str], limit: int = MAX_NAMED) -> str:
    """Names the first of some names, each once, and counts the others."""
    distinct = list(dict.fromkeys(names))
    more = f" and {len(distinct) - limit} more" if len(distinct) > limit else ""
    return ", ".join(distinct[:limit]) + more


def _fill(sample: plan_pb2.VulnerabilitySample, vulnerabilities: Sequence[Matched]) -> None:
    if vulnerabilities:
        sample.count = len(vulnerabilities)
    for each in vulnerabilities[:MAX_NAMED]:
        sample.worst.add(id=each.id, severity=SEVERITIES[each.severity.level])
