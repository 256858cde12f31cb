"""The results of `doctor` checks, and their text and JSON formats."""

import itertools
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum


class CheckStep(StrEnum):
    """The checks, in the order in which they run."""

    SETTINGS = "settings"
    KEYS = "keys"
    NAME = "name"
    ROUTE = "route"
    PROXY = "proxy"
    TLS = "tls"
    CLOCK = "clock"
    IDENTITY = "identity"
    ROLE = "role"
    SERVICE = "service"


class CheckOutcome(StrEnum):
    """The outcome of a check. A warning is a problem that does not currently prevent operation."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check."""

    step: CheckStep
    outcome: CheckOutcome
    message: str
    #: The suggested fix. Set only for warnings and failures.
    fix: str = ""
    #: The target of the check, such as an address.
    subject: str = "this host"

    @property
    def is_network_check(self) -> bool:
        """Whether this is a DNS, routing or proxy check, which runs before the server is reached."""
        return self.step in (CheckStep.NAME, CheckStep.ROUTE, CheckStep.PROXY)


class CheckFailed(Exception):
    """A check failed. `finding` contains the cause and the suggested fix."""

    def __init__(self, step: CheckStep, message: str, fix: str) -> None:
        super().__init__(message)
        self.finding = Finding(step, CheckOutcome.FAILED, message, fix)


def first_failure(findings: Sequence[Finding]) -> Finding | None:
    """Returns the first failed check, or None."""
    return next((finding for finding in findings if finding.outcome is CheckOutcome.FAILED), None)


def as_document(findings: Sequence[Finding]) -> dict[str, object]:
    """Converts the findings to a JSON-serializable document."""
    failure = first_failure(findings)
    documents = [{name: str(value) for name, value in asdict(finding).items()} for finding in findings]
    return {"first_failure": documents[findings.index(failure)] if failure else None, "findings": documents}


def as_text(findings: Sequence[Finding]) -> str:
    """Formats the findings grouped by subject, followed by a summary."""
    failure, lines = first_failure(findings), []
    for subject, group in itertools.groupby(findings, lambda finding: finding.subject):
        lines.append(subject)
        for finding in group:
            lines.append(f"  {finding.outcome:<9}{finding.step:<9}{finding.message}")
            if finding.fix and finding is not failure:
                lines.append(f"{'fix':>17}   {finding.fix}")
    lines.append("")
    if failure is not None:
        lines += [f"error: {failure.subject}: {failure.message}", f"fix:   {failure.fix}"]
    else:
        outcomes = {finding.outcome for finding in findings}
        lines.append(
            "no checks failed"
            + (", but there are warnings" if CheckOutcome.WARNING in outcomes else "")
            + ("; some checks were skipped" if CheckOutcome.UNTESTED in outcomes else "")
        )
    # Messages include text from servers, so replace control characters to prevent terminal injection.
    return "\n".join("".join(char if char.isprintable() else "?" for char in line) for line in lines)
