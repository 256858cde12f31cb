"""What the command line and the console share about vulnerabilities."""

from __future__ import annotations

import re
from collections.abc import Iterable
from urllib.parse import unquote

from souverix.v1 import artifact_pb2, vulnerability_pb2

#: The fields of `VulnerabilityCounts`, each with its words after a number.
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

_ID = re.compile(
    r"(?i:cve|ghsa|x_[a-z]+)-[\w.:-]+"
    r"|[A-Z]{2,}-(?=.*\d)[\w.:-]+"  # the prefix of another database
    r"|[A-Za-z-]+-\d{3,}[-:]\d[\d-]*"  # the same in lower case, such as dsa-5417-1
)


def is_vulnerability_id(text: str) -> bool:
    """Returns whether a text looks like the id of an advisory, and not like the name of a package."""
    return bool(_ID.fullmatch(text))


def unknown_in(counts: artifact_pb2.ExposureCounts) -> int:
    """Returns for how many nodes the answer is not known, for whatever cause."""
    return counts.nodes - counts.affected - counts.not_affected - counts.suppressed


def package_in(purl: str) -> str:
    """Returns the name and the version in a package URL."""
    return unquote(purl.partition("?")[0].partition("#")[0].rpartition("/")[2].replace("@", " "))


def packages_of(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Names the first packages that have it."""
    return _first(vulnerability, (package_in(each.purl) for each in vulnerability.findings))


def places_of(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Names the first components that have it."""
    return _first(vulnerability, map(place_of, vulnerability.findings))


def fixes_of(vulnerability: vulnerability_pb2.Vulnerability) -> str:
    """Names the first versions that fix it."""
    return _first(vulnerability, map(fix_of, vulnerability.findings))


def place_of(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    """Returns the component that has the package, or else its artifact, or "(host)"."""
    return finding.component or finding.artifact.rpartition("/")[2] or "(host)"


def fix_of(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    """Returns the version of the package that fixes it."""
    return finding.fixed_version or "no known fix"


def why_of(finding: vulnerability_pb2.VulnerabilityFinding) -> str:
    """Returns who has suppressed a finding and why, or why it is undecided. Empty if it is affected."""
    by = finding.suppression
    source = "/".join(by.source.split("/")[1::2])
    return f"{by.reason} ({by.author} in {source})" if by.source else finding.reason


def _first(vulnerability: vulnerability_pb2.Vulnerability, texts: Iterable[str]) -> str:
    """Two fit into a cell. An ellipsis says that there may be more."""
    distinct = list(dict.fromkeys(texts))
    has_more = distinct[2:] or vulnerability.finding_count > len(vulnerability.findings)
    return ", ".join(distinct[:2]) + (", …" if has_more else "")
