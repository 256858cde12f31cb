"""What `doctor` has found, step by step, and how it is shown."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum


class Step(StrEnum):
    """What is tested, in this order."""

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


class Outcome(StrEnum):
    """The result of a step. A warning is a fault that does not stop the program now."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one step."""

    step: Step
    outcome: Outcome
    message: str
    #: What to do about it. Only warnings and failures have one.
    cure: str = ""
    #: What was tested, such as an address.
    subject: str = "this host"

    @property
    def is_of_network(self) -> bool:
        """Whether the step comes before the listener is reached."""
        return self.step in (Step.NAME, Step.ROUTE, Step.PROXY)


class Fault(Exception):
    """A step has failed. `finding` tells why, and the cure."""

    def __init__(self, step: Step, message: str, cure: str) -> None:
        super().__init__(message)
        self.finding = Finding(step, Outcome.FAILED, message, cure)


def first_failure(findings: Sequence[Finding]) -> Finding | None:
    """Returns the first thing that is wrong, or None."""
    return next((each for each in findings if each.outcome is Outcome.FAILED), None)


def as_document(findings: Sequence[Finding]) -> dict[str, object]:
    """Returns the findings in values that JSON can represent."""
    failure = first_failure(findings)
    documents = [{name: str(value) for name, value in asdict(each).items()} for each in findings]
    return {
        "first_failure": documents[findings.index(failure)] if failure else None,
        "findings": documents,
    }


def as_text(findings: Sequence[Finding]) -> str:
    """Returns the findings under their subjects, and the verdict at the end."""
    failure, lines = first_failure(findings), []
    for subject, group in itertools.groupby(findings, lambda each: each.subject):
        lines.append(subject)
        for each in group:
            lines.append(f"  {each.outcome:<9}{each.step:<9}{each.message}")
            if each.cure and each is not failure:
                lines.append(f"{'cure':>17}   {each.cure}")
    lines.append("")
    if failure is not None:
        lines += [f"wrong: {failure.subject}: {failure.message}", f"cure:  {failure.cure}"]
    else:
        outcomes = {each.outcome for each in findings}
        lines.append(
            "nothing has failed"
            + (", but see the warnings" if Outcome.WARNING in outcomes else "")
            + ("; some steps were not tested" if Outcome.UNTESTED in outcomes else "")
        )
    # Messages quote what servers have sent, which must not control a terminal.
    return "\n".join("".join(c if c.isprintable() else "?" for c in line) for line in lines)
