"""Reports which vulnerabilities an update fixes or introduces, and checks releases against severity limits."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

import grpc

from controller.errors.exceptions import ServiceError
from controller.features.advisories.feeds.distribution import FeedDistributor
from controller.features.advisories.matching.gaps import ecosystem_family
from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.matching.matcher import OTHER_ORIGINS
from controller.features.advisories.matching.matches import MatchedVulnerability, rate_vulnerability
from controller.features.advisories.matching.messages import SEVERITIES
from controller.features.advisories.matching.scan import VulnerabilityScan
from controller.features.advisories.osv.evaluation import MatchStatus
from controller.features.advisories.osv.severity import SeverityLevel
from controller.fleet.desired.release_review import ReleaseChange, ReviewedRelease
from controller.fleet.supply.trust import has_severity_limit
from controller.sync.content.stored_sboms import DeclaredSbom
from federation.events.aspects import SUPPLY_POLICY
from federation.state.state import FederationState
from souverix.v1 import artifact_pb2, plan_pb2

#: Maximum number of vulnerabilities in a list or error message, and of reasons in a plan, to keep output readable.
MAX_LISTED_VULNERABILITIES: Final = 10
MAX_REASONS: Final = 8

#: How long a write waits for an SBOM and its feeds, in seconds. After that, the scan is incomplete.
FETCH_TIMEOUT_S = 5.0

#: How long to skip fetching after a timeout, in seconds. A single request can review many releases.
FETCH_COOLDOWN_S: Final = 60.0

#: Follows a list of coverage gaps if an SBOM is pending, because bundles omit the SBOMs of unused releases.
PENDING_SBOM_HINT: Final = (
    " (for an air-gapped site, run `bundle export --with-payload` at the parent to include the SBOM)"
)

_LEVELS: Final = {severity: level for level, severity in SEVERITIES.items()}


class ReleaseFindings:
    """The vulnerabilities of one release. The constructor blocks."""

    def __init__(self, scan: VulnerabilityScan) -> None:
        vulnerabilities = scan.vulnerabilities()
        self.scan = scan
        #: Keyed by ID, most severe first. Excludes suppressed vulnerabilities.
        self.affected = {
            vulnerability.id: vulnerability
            for vulnerability in vulnerabilities
            if vulnerability.status is MatchStatus.AFFECTED
        }
        #: Overlaps with `affected` if a vulnerability is confirmed in one package and undecided in another.
        self.undecided = {
            vulnerability.id: undecided
            for vulnerability in vulnerabilities
            if (undecided := _select_undecided(scan, vulnerability))
        }
        self.unidentified_names = scan.list_unidentified_names()
        self.gaps = [gap.reason for gap in scan.gaps()]
        self.has_pending_sbom = bool(scan.locations_with_pending_sbom())
        #: Whether a suppression may apply. If not, the findings are the same in all domains.
        self.depends_on_domain = any(scan.suppressions.mentions(vulnerability.ids) for vulnerability in vulnerabilities)
        self._exposures: dict[str, int] = {}

    async def exposure(self, id_: str) -> int:
        """Returns the release's worst `Exposure` to a vulnerability across all of its platforms."""
        if id_ in self.affected:
            return artifact_pb2.EXPOSURE_AFFECTED
        if id_ not in self._exposures:
            self._exposures[id_] = await asyncio.to_thread(self._compute_exposure, id_)
        return self._exposures[id_]

    def _compute_exposure(self, id_: str) -> int:
        """Computes the exposure, considering only the ecosystems in the vulnerability's advisories.

        An image has packages from several ecosystems, and a missing feed for an unrelated ecosystem must not hide a
        fix. All Linux distributions are treated as one ecosystem, because a different base image may contain the same
        vulnerable package.
        """
        lookup, matches = self.scan.look_up(id_), self.scan.matches
        families = {ecosystem_family(key.ecosystem) for key in lookup.packages}
        origins = {
            key: documents
            for key, documents in matches.origins.items()
            if ecosystem_family(key.ecosystem) in families or key == OTHER_ORIGINS
        }
        return replace(self.scan, matches=replace(matches, origins=origins)).exposure(id_)


def _select_undecided(scan: VulnerabilityScan, vulnerability: MatchedVulnerability) -> MatchedVulnerability | None:
    """Rates a vulnerability by its undecided, unsuppressed findings. Returns None if there are none."""
    verdicts = {
        id_: verdict for id_, verdict in vulnerability.verdicts.items() if verdict.status is MatchStatus.UNKNOWN
    }
    findings = scan.findings(vulnerability._replace(verdicts=verdicts))
    if unsuppressed := [finding.verdict for finding in findings if finding.suppression is None]:
        return rate_vulnerability(vulnerability.ids, vulnerability.summary, verdicts, unsuppressed)
    return None


FindingsLoader = Callable[[ReviewedRelease], Awaitable[ReleaseFindings]]


async def find_severity_violation(
    state: FederationState, release: ReviewedRelease, load_findings: FindingsLoader
) -> str:
    """Describes the first severity limit that rejects a release, or returns an empty string.

    The limits of the release's domain and all ancestors apply. Each limit is evaluated with the suppressions of the
    domain that set it, so a zone cannot use its own suppressions to bypass an ancestor's limit.
    """
    for domain in state.authority.get_path(release.domain) or (release.domain,):
        policy = SUPPLY_POLICY.read(state, domain, f"domains/{domain}")
        if policy is None or not has_severity_limit(policy):
            continue
        scoped_release = release._replace(domain=domain)
        if violation := _check_limit(policy, scoped_release, await load_findings(scoped_release)):
            return violation
    return ""


def _check_limit(policy: artifact_pb2.SupplyPolicySpec, release: ReviewedRelease, findings: ReleaseFindings) -> str:
    """Returns why the policy of `release.domain` rejects a release, or an empty string if the release passes."""
    limit = _LEVELS.get(policy.severity_limit, SeverityLevel.UNKNOWN)
    too_severe = {level for level in SeverityLevel if level > limit}
    unrated = set() if policy.allow_unknown_severity else {SeverityLevel.UNKNOWN}
    name = f"{release.spec.component} {release.spec.version}"
    rule = f"the severity limit of domain {release.domain} is {limit.name.lower()}"
    command = f"souverixctl set supply-policy {release.domain}"
    if ids := _format_with_levels(findings.affected.values(), too_severe):
        return f"{name} is affected by {ids}, but {rule}"
    if ids := _format_with_levels(findings.affected.values(), unrated):
        return (
            f"{name} is affected by {ids}, but {rule}; to accept vulnerabilities without a severity, "
            f"run `{command} --allow-unknown-severity`"
        )
    reasons = findings.gaps[:MAX_REASONS]
    if findings.unidentified_names:
        reasons.append(f"unmatched components: {format_list(findings.unidentified_names)}")
    if ids := _format_with_levels(findings.undecided.values(), too_severe | unrated):
        reasons.append(f"it may be affected by {ids}")
    if not reasons or policy.allow_incomplete_scan or release.allow_incomplete_scan:
        return ""
    # A controller without feeds reads no SBOMs, so even a stored SBOM counts as pending.
    hint = PENDING_SBOM_HINT if findings.has_pending_sbom and findings.scan.feeds else ""
    return (
        f"{rule}, but {name} cannot be checked completely: {'; '.join(reasons)}{hint}; "
        f"to accept such releases, run `{command} --allow-incomplete-scan`"
    )


def _format_with_levels(vulnerabilities: Iterable[MatchedVulnerability], levels: set[SeverityLevel]) -> str:
    """Lists the vulnerabilities that have one of `levels`, as in "CVE-2021-44228 (critical)"."""
    return format_list(
        f"{vulnerability.id} ({level.name.lower()})"
        for vulnerability in vulnerabilities
        if (level := vulnerability.severity.level) in levels
    )


class ReleaseReviewer:
    """Implements `ReleaseReview` using the replica's advisory matches."""

    def __init__(self, state: FederationState, matches: LiveMatches, distribution: FeedDistributor) -> None:
        self._state, self._matches, self._distribution = state, matches, distribution
        #: The monotonic time until which reviews skip fetching from peers.
        self._cooldown_until_s = 0.0

    async def findings(self, release: ReviewedRelease) -> ReleaseFindings:
        """Returns the vulnerabilities of a release. Raises `OSError`."""
        scan = await self._matches.scan_release(release.domain, release.artifact, release.spec)
        return await asyncio.to_thread(ReleaseFindings, scan)

    async def rejection_reason(self, release: ReviewedRelease, state: FederationState | None = None) -> str:
        """See `ReleaseReview.rejection_reason`. Raises `ServiceError` if the release has not been matched yet."""
        return await find_severity_violation(state or self._state, release, self._get_current_findings)

    async def _prefetch(self, release: ReviewedRelease) -> None:
        """Fetches a release's SBOMs and feeds, so that the limit also applies to releases that a zone has never run."""
        spec, owner = release.spec, release.artifact.split("/")[1]
        references = (spec.sbom, *(content.sbom for content in spec.platforms))
        sboms = {DeclaredSbom.from_reference(owner, reference) for reference in references if reference.digest}
        try:
            await asyncio.wait_for(self._distribution.prefetch(sboms), FETCH_TIMEOUT_S)
        except TimeoutError:
            self._cooldown_until_s = time.monotonic() + FETCH_COOLDOWN_S

    async def _get_current_findings(self, release: ReviewedRelease) -> ReleaseFindings:
        """Returns a release's up-to-date vulnerabilities. Raises `ServiceError` if matching has not finished."""
        if time.monotonic() >= self._cooldown_until_s:
            await self._prefetch(release)
        findings = await self.findings(release)
        if not findings.scan.is_current:
            stores, cause = findings.scan.stores, "advisories are still being matched; retry later"
            if stores is not None and stores.feeds.corruption:
                cause = f"failed to read the advisory store: {stores.feeds.corruption}"
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "OVERLOADED",
                f"cannot check the severity limit of domain {release.domain}: {cause}",
            )
        return findings

    async def compare(self, change: ReleaseChange) -> plan_pb2.VulnerabilityChange:
        """See `ReleaseReview.compare`."""
        # Omit the component and versions, so that a plan shows this message only once.
        if await self._matches.revision() is None:
            return plan_pb2.VulnerabilityChange(unknown=["this controller has no advisory feeds"])
        component, old_version, new_version, *_ = change
        result = plan_pb2.VulnerabilityChange(component=component, from_version=old_version, to_version=new_version)
        old_findings, new_findings = [
            await self.findings(release) if release else None for release in (change.old, change.new)
        ]
        old_affected, new_affected = (
            findings.affected if findings else {} for findings in (old_findings, new_findings)
        )
        fixed, unknown_ids, suppressed = [], [], []
        for id_, old_vulnerability in old_affected.items():
            exposure = await new_findings.exposure(id_) if new_findings else None
            if exposure == artifact_pb2.EXPOSURE_NOT_AFFECTED:
                fixed.append(old_vulnerability)
            elif exposure == artifact_pb2.EXPOSURE_SUPPRESSED:
                suppressed.append(id_)
            elif id_ not in new_affected:
                unknown_ids.append(id_)
        _fill_sample(result.fixed, fixed)
        _fill_sample(
            result.introduced, [vulnerability for id_, vulnerability in new_affected.items() if id_ not in old_affected]
        )
        _fill_sample(
            result.remaining, [vulnerability for id_, vulnerability in new_affected.items() if id_ in old_affected]
        )
        if new_findings:
            unknown_ids += [id_ for id_ in new_findings.undecided if id_ not in new_affected]
        reasons = [f"whether version {new_version} is affected by {format_list(unknown_ids)}"] if unknown_ids else []
        if suppressed:
            reasons.append(f"version {new_version}: suppressed, but not known to be fixed: {format_list(suppressed)}")
        reasons += [f"version {new_version}: {gap}" for gap in (new_findings.gaps if new_findings else ["no artifact"])]
        if old_version:
            gaps = old_findings.gaps if old_findings else ["the nodes' measurements match no registered release"]
            reasons += [f"version {old_version}: {gap}" for gap in gaps]
        scans = [findings.scan for findings in (old_findings, new_findings) if findings]
        if not all(scan.is_current for scan in scans):
            reasons.insert(0, "newer advisories are still being matched")
        result.unknown.extend(reasons[:MAX_REASONS])
        feeds = (feed for scan in scans for feed in scan.feeds if feed.HasField("content_time"))
        if times_ms := [feed.content_time.ToMilliseconds() for feed in feeds]:
            result.feed_time.FromMilliseconds(min(times_ms))
        return result


def format_list(names: Iterable[str], limit: int = MAX_LISTED_VULNERABILITIES) -> str:
    """Joins up to `limit` distinct names and counts the rest, as in "a, b and 3 more"."""
    unique_names = list(dict.fromkeys(names))
    more = f" and {len(unique_names) - limit} more" if len(unique_names) > limit else ""
    return ", ".join(unique_names[:limit]) + more


def _fill_sample(sample: plan_pb2.VulnerabilitySample, vulnerabilities: Sequence[MatchedVulnerability]) -> None:
    if vulnerabilities:
        sample.count = len(vulnerabilities)
    for vulnerability in vulnerabilities[:MAX_LISTED_VULNERABILITIES]:
        sample.worst.add(id=vulnerability.id, severity=SEVERITIES[vulnerability.severity.level])
