"""Turns a survey into the messages of the API. All functions that take a survey block."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from controller.features.advisories.matching.lookup import Named
from controller.features.advisories.matching.matches import Matched, rated
from controller.features.advisories.matching.survey import Finding, Survey
from controller.features.advisories.osv.evaluation import Status
from controller.features.advisories.osv.severity import Level, Severity
from controller.features.supply.sboms.exposure import RANK
from controller.fleet.facts import optional_timestamp
from souverix.v1 import supply_chain_pb2, vulnerability_pb2

#: Limits of the lists in a message. With them, a page of a hundred vulnerabilities is far below a megabyte.
MAX_ALIASES: Final = 32
MAX_FINDINGS: Final = 32
MAX_GAPS: Final = 64

#: The value of the API for each level.
SEVERITIES: Final[dict[Level, supply_chain_pb2.VulnerabilitySeverity]] = {
    level: getattr(supply_chain_pb2, f"VULNERABILITY_SEVERITY_{level.name}") for level in Level
}


def counts_of(vulnerabilities: Iterable[Matched]) -> vulnerability_pb2.VulnerabilityCounts:
    """Counts the vulnerabilities of a survey."""
    counts = Counter[str]()
    pairs = Counter((each.status, each.severity.level) for each in vulnerabilities)
    for (status, level), count in pairs.items():
        if status is Status.AFFECTED:
            counts[level.name.lower() if level else "unknown_severity"] += count
        else:
            counts["undecided" if status is Status.UNKNOWN else "suppressed"] += count
    return vulnerability_pb2.VulnerabilityCounts(**counts)


def coverage_of(survey: Survey) -> vulnerability_pb2.AdvisoryCoverage:
    """Returns what a survey rests on, and what it leaves open."""
    return vulnerability_pb2.AdvisoryCoverage(
        feeds=survey.feeds,
        gaps=survey.gaps()[:MAX_GAPS],
        nodes=survey.uses.nodes,
        unknown_nodes=survey.unknown_nodes(),
        matching=not survey.is_current,
        oldest_sbom_time=optional_timestamp(survey.uses.oldest_sbom_ms),
    )


def vulnerability_message(
    survey: Survey, matched: Matched, findings: Sequence[Finding], *, include_suppressed: bool
) -> vulnerability_pb2.Vulnerability:
    """Returns a vulnerability with its findings, of which there is at least one."""
    counted = [each for each in findings if each.suppression is None]
    verdicts = dict(enumerate(each.verdict for each in findings))
    severity = rated(matched.ids, "", verdicts, (each.verdict for each in counted)).severity
    message = _described(matched.ids, matched.summary, severity)
    message.exposure = max((each.exposure for each in findings), key=lambda each: int(RANK[each]))
    message.affected_nodes = survey.nodes(each for each in counted if each.is_affected)
    not_suppressed = survey.nodes(counted)
    message.unknown_nodes = not_suppressed - message.affected_nodes
    message.suppressed_nodes = survey.nodes(findings) - not_suppressed
    shown = sorted(
        findings if include_suppressed else counted,
        key=lambda each: (-RANK[each.exposure], -len(each.uses), each.package, each.artifact),
    )
    message.finding_count = len(shown)
    for each in shown[:MAX_FINDINGS]:
        message.findings.add(
            purl=each.purl,
            component=each.component,
            artifact=each.artifact,
            exposure=each.exposure,
            reason=each.verdict.doubt,
            fixed_version=each.fixed_version,
            severity=SEVERITIES[each.severity.level],
            nodes=survey.nodes([each]),
            suppression=each.suppression,
        )
    return message


def message_without_findings(named: Named, name: str) -> vulnerability_pb2.Vulnerability:
    """Returns what the advisories say about one of the vulnerabilities that an id names."""
    advisories = sorted(
        (each for each in named.advisories if name in each.ids),
        key=lambda each: (each.is_withdrawn, len(each.upstream), each.id),
    )
    aliases = {id_ for each in advisories for id_ in (each.id, *each.aliases)} - {name}
    entries = (entry for each in advisories for some in each.entries.values() for entry in some)
    return _described(
        (name, *sorted(aliases)),
        next((each.summary for each in advisories if each.summary), ""),
        max((entry.severity for entry in entries), default=Severity()),
    )


def _described(
    ids: Sequence[str], summary: str, severity: Severity
) -> vulnerability_pb2.Vulnerability:
    return vulnerability_pb2.Vulnerability(
        id=ids[0],
        aliases=ids[1:][:MAX_ALIASES],
        summary=summary,
        severity=SEVERITIES[severity.level],
        score=severity.score or None,
    )
