"""Converts scan results to API messages. All functions that take a scan block."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from controller.features.advisories.matching.lookup import AdvisoryLookup
from controller.features.advisories.matching.matches import MatchedVulnerability, rate_vulnerability
from controller.features.advisories.matching.scan import GapMasks, VulnerabilityFinding, VulnerabilityScan
from controller.features.advisories.osv.evaluation import MatchStatus
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.supply.sboms.exposure import RANK
from controller.fleet.state_view import optional_timestamp
from souverix.v1 import supply_chain_pb2, vulnerability_pb2

#: These limits on repeated fields keep a page of 100 vulnerabilities well below one megabyte.
MAX_ALIASES: Final = 32
MAX_FINDINGS: Final = 32
MAX_GAPS: Final = 64

#: Maps severity levels to API enum values.
SEVERITIES: Final[dict[SeverityLevel, supply_chain_pb2.VulnerabilitySeverity]] = {
    level: getattr(supply_chain_pb2, f"VULNERABILITY_SEVERITY_{level.name}") for level in SeverityLevel
}


def count_vulnerabilities(vulnerabilities: Iterable[MatchedVulnerability]) -> vulnerability_pb2.VulnerabilityCounts:
    """Counts vulnerabilities by severity. Undecided and suppressed vulnerabilities are counted separately."""
    counts = Counter[str]()
    counts_by_rating = Counter(
        (vulnerability.status, vulnerability.severity.level) for vulnerability in vulnerabilities
    )
    for (status, level), count in counts_by_rating.items():
        if status is MatchStatus.AFFECTED:
            counts[level.name.lower() if level else "unknown_severity"] += count
        else:
            counts["undecided" if status is MatchStatus.UNKNOWN else "suppressed"] += count
    return vulnerability_pb2.VulnerabilityCounts(**counts)


def coverage_message(scan: VulnerabilityScan, gaps: GapMasks | None = None) -> vulnerability_pb2.AdvisoryCoverage:
    """Describes the feeds that a scan used, and `gaps`, which defaults to all of its coverage gaps."""
    return vulnerability_pb2.AdvisoryCoverage(
        feeds=scan.feeds,
        gaps=scan.gaps(gaps)[:MAX_GAPS],
        nodes=scan.uses.nodes,
        unknown_nodes=scan.count_unknown_nodes(gaps),
        matching=not scan.is_current,
        oldest_sbom_time=optional_timestamp(scan.uses.oldest_sbom_ms),
    )


def build_vulnerability_message(
    scan: VulnerabilityScan,
    vulnerability: MatchedVulnerability,
    findings: Sequence[VulnerabilityFinding],
    *,
    include_suppressed: bool,
) -> vulnerability_pb2.Vulnerability:
    """Builds the API message for a vulnerability and its findings.

    Args:
        scan: The scan in which affected nodes are counted.
        vulnerability: The vulnerability.
        findings: The vulnerability's findings in the scan. Must not be empty.
        include_suppressed: Whether to list suppressed findings. Their nodes are counted either way.
    """
    unsuppressed_findings = [finding for finding in findings if finding.suppression is None]
    verdicts = dict(enumerate(finding.verdict for finding in findings))
    severity = rate_vulnerability(
        vulnerability.ids, "", verdicts, (finding.verdict for finding in unsuppressed_findings)
    ).severity
    message = _base_message(vulnerability.ids, vulnerability.summary, severity)
    message.exposure = max((finding.exposure for finding in findings), key=lambda exposure: int(RANK[exposure]))
    message.affected_nodes = scan.count_nodes(finding for finding in unsuppressed_findings if finding.is_affected)
    unsuppressed_nodes = scan.count_nodes(unsuppressed_findings)
    message.unknown_nodes = unsuppressed_nodes - message.affected_nodes
    message.suppressed_nodes = scan.count_nodes(findings) - unsuppressed_nodes
    sorted_findings = sorted(
        findings if include_suppressed else unsuppressed_findings,
        key=lambda finding: (-RANK[finding.exposure], -len(finding.uses), finding.package, finding.artifact),
    )
    message.finding_count = len(sorted_findings)
    for finding in sorted_findings[:MAX_FINDINGS]:
        message.findings.add(
            purl=finding.purl,
            component=finding.component,
            artifact=finding.artifact,
            exposure=finding.exposure,
            reason=finding.verdict.unknown_reason,
            fixed_version=finding.fixed_version,
            severity=SEVERITIES[finding.severity.level],
            nodes=scan.count_nodes([finding]),
            suppression=finding.suppression,
            reboot_required=finding.verdict.is_fix_installed,
        )
    return message


def message_without_findings(lookup: AdvisoryLookup, name: str) -> vulnerability_pb2.Vulnerability:
    """Builds the API message for the vulnerability `name` from its advisories alone."""
    advisories = sorted(
        (advisory for advisory in lookup.advisories if name in advisory.ids),
        key=lambda advisory: (advisory.is_withdrawn, len(advisory.upstream), advisory.id),
    )
    aliases = {id_ for advisory in advisories for id_ in (advisory.id, *advisory.aliases)} - {name}
    entries = (
        entry for advisory in advisories for package_entries in advisory.entries.values() for entry in package_entries
    )
    return _base_message(
        (name, *sorted(aliases)),
        next((advisory.summary for advisory in advisories if advisory.summary), ""),
        max((entry.severity for entry in entries), default=SeverityRating()),
    )


def _base_message(ids: Sequence[str], summary: str, severity: SeverityRating) -> vulnerability_pb2.Vulnerability:
    return vulnerability_pb2.Vulnerability(
        id=ids[0],
        aliases=ids[1:][:MAX_ALIASES],
        summary=summary,
        severity=SEVERITIES[severity.level],
        score=severity.score or None,
    )
