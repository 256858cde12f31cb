"""The result of matching: which versions of packages have which vulnerabilities. It knows nothing of nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.advisories.osv.ecosystems import PackageKey
from controller.features.advisories.osv.evaluation import Doubt, Status, Verdict
from controller.features.advisories.osv.ranges import version_key
from controller.features.advisories.osv.severity import Level, Severity
from controller.features.supply.sboms.sbom import Component

#: What nobody has rated may be severe, so it comes before what is known to be mild.
WORST_FIRST: Final = (
    Level.CRITICAL,
    Level.HIGH,
    Level.MEDIUM,
    Level.UNKNOWN,
    Level.LOW,
    Level.UNIMPORTANT,
)


class Matched(NamedTuple):
    """A vulnerability, and the components that it affects or may affect."""

    #: Sorts the worst first. No two vulnerabilities have the same.
    order: str
    id: str
    #: All its ids, `id` first.
    ids: tuple[str, ...]
    summary: str
    #: By the component's id in the SBOM index.
    verdicts: Mapping[int, Verdict]
    #: The worst of the verdicts that are not suppressed. `NOT_AFFECTED`: all are.
    status: Status
    #: The worst among the verdicts of that status.
    severity: Severity
    #: Whether one of them names a fixed version.
    has_fix: bool


def rated(
    ids: tuple[str, ...], summary: str, verdicts: Mapping[int, Verdict], counted: Iterable[Verdict]
) -> Matched:
    """Returns a vulnerability with at least one verdict. `counted` are those that are not suppressed."""
    distinct = set(counted)
    status = max([each.status for each in distinct], default=Status.NOT_AFFECTED)
    worst = [each for each in distinct if each.status is status] or verdicts.values()
    severity = min([each.severity for each in worst], key=_place_of)
    level, score = _place_of(severity)
    order = f"{Status.AFFECTED - status}{level}{score:03}{ids[0]}"
    has_fix = any(each.fixed_version for each in worst)
    return Matched(order, ids[0], ids, summary, verdicts, status, severity, has_fix)


def _place_of(severity: Severity) -> tuple[int, int]:
    return WORST_FIRST.index(severity.level), 100 - round(severity.score * 10)


def joined(first: Verdict, second: Verdict, scheme: str) -> Verdict:
    """Returns what two advisories of one vulnerability mean for a component. Only the higher fix satisfies both."""
    worse = max(first, second, key=lambda each: each.status)
    fixes = [each.fixed_version for each in (first, second) if each.fixed_version]
    fixed = max(fixes, key=lambda each: version_key(scheme, each), default="")
    return Verdict(worse.status, fixed, max(first.severity, second.severity), worse.doubt)


class Origin(NamedTuple):
    """What decides whether a feed can rule out vulnerabilities of a package."""

    #: The ecosystem; or the name of a distribution that has none. Empty: neither.
    ecosystem: str
    release: str
    doubt: Doubt | None


@dataclass(frozen=True, slots=True)
class Matches:
    """What was matched up to one moment. It never changes. Arrays are indexed by document number."""

    #: The number of documents. Later ones are not matched.
    documents: int = 0
    components: Mapping[int, Component] = field(default_factory=dict)
    #: By id. Only those with a verdict.
    vulnerabilities: Mapping[str, Matched] = field(default_factory=dict)
    #: The packages of the components, and by id when each of their advisories was modified.
    packages: Set[PackageKey] = frozenset()
    modified_ms: Mapping[str, int] = field(default_factory=dict)
    #: The documents with packages of each origin.
    origins: Mapping[Origin, npt.NDArray[np.bool_]] = field(default_factory=dict)
    #: The documents that list all packages of a type.
    covering: Mapping[str, npt.NDArray[np.bool_]] = field(default_factory=dict)
    #: By name in lower case, the components that no advisory can name, such as those without a package URL.
    unidentified: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
