"""Vulnerability formatting shared by the CLI and the console."""

import re
from collections.abc import Iterable
from urllib.parse import unquote

from souverix.v1 import artifact_pb2, vulnerability_pb2

#: The label that follows the number for each `VulnerabilityCounts` field.
COUNTS = {
    "critical": "critical",
    "high": "high",
    "medium": "medium",
    "low": "low",
    "unimportant": "unimportant",
    "unknown_severity": "of unknown severity",
    "undecided": "undecided",
    "suppressed": "suppressed",
}

_ID_PATTERN = re.compile(
    r"(?i:cve|ghsa|x_[a-z]+)-[\w.:-]+"
    r"|[A-Z]{2,}-(?=.*\d)[\w.:-]+"  # other advisory databases
    r"|[A-Za-z-]+-\d{3,}[-:]\d[\d-]*"  # lowercase IDs, such as dsa-5417-1
)


def is_vulnerability_id(text: str) -> bool:
    """Returns whether a string looks like an advisory ID rather than a package name."""
    return bool(_ID_PATTERN.fullmatch(text))


def count_unknown_nodes(counts: artifact_pb2.ExposureCounts) -> int:
    """Counts the nodes whose exposure is unknown for any reason."""
    return counts.nodes - counts.affected - counts.not_affected - counts.suppressed


def format_purl(purl: str) -> str:
    """Extracts "name version" from a package URL."""
    return unquote(purl.partition("?")[0].partition("#")[0].rpartition("/")[2].replace("@", " "))


def format_affected_packages(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Lists the first few affected packages."""
    return _abbreviate(vulnerability, (format_purl(finding.purl) for finding in vulnerability.findings))


def format_affected_components(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Lists the first few affected components."""
    return _abbreviate(vulnerability, map(format_finding_location, vulnerability.findings))


def format_fixed_versions(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Lists the first few fixed versions."""
    return _abbreviate(vulnerability, map(format_fixed_version, vulnerability.findings))


def format_finding_location(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    """Returns the component that contains the vulnerable package, falling back to its artifact or "(host)"."""
    return finding.component or finding.artifact.rpartition("/")[2] or "(host)"


def format_fixed_version(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    """Returns the package version that fixes a finding, or "no known fix"."""
    if finding.reboot_required:
        return f"{finding.fixed_version} (reboot required)"
    return finding.fixed_version or "no known fix"


def explain_finding(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    """Explains why a finding is suppressed or undecided. Returns an empty string for a confirmed finding."""
    suppression = finding.suppression
    source = "/".join(suppression.source.split("/")[1::2])
    return f"{suppression.reason} ({suppression.author} in {source})" if suppression.source else finding.reason


def _abbreviate(vulnerability: vulnerability_pb2.Vulnerability, texts: Iterable[str]) -> str:
    """Joins the first two distinct values to fit a table cell, adding an ellipsis if there may be more."""
    unique_texts = list(dict.fromkeys(texts))
    has_more = unique_texts[2:] or vulnerability.finding_count > len(vulnerability.findings)
    return ", ".join(unique_texts[:2]) + (", …" if has_more else "")
