"""The result of matching: the vulnerabilities of each package version, independent of any node."""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.advisories.osv.builds import Build, UncoveredBuild
from controller.features.advisories.osv.ecosystems import PackageKey
from controller.features.advisories.osv.evaluation import MatchStatus, MatchVerdict, UnknownReason
from controller.features.advisories.osv.ranges import get_version_key
from controller.features.advisories.osv.records import Advisory
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.supply.sboms.component import SbomComponent

#: An unrated vulnerability may be severe, so UNKNOWN sorts before LOW.
WORST_FIRST: Final = (
    SeverityLevel.CRITICAL,
    SeverityLevel.HIGH,
    SeverityLevel.MEDIUM,
    SeverityLevel.UNKNOWN,
    SeverityLevel.LOW,
    SeverityLevel.UNIMPORTANT,
)


class MatchedVulnerability(NamedTuple):
    """A vulnerability, and the components that it affects or may affect."""

    #: A unique sort key that puts the most severe vulnerability first.
    order: str
    id: str
    #: `id`, followed by its aliases.
    ids: tuple[str, ...]
    summary: str
    #: Keyed by component ID in the SBOM index.
    verdicts: Mapping[int, MatchVerdict]
    #: The worst status among unsuppressed verdicts, or `NOT_AFFECTED` if all verdicts are suppressed.
    status: MatchStatus
    #: The highest severity among the verdicts with that status.
    severity: SeverityRating
    #: Whether any verdict with that status has a fixed version.
    has_fix: bool


def rate_vulnerability(
    ids: tuple[str, ...],
    summary: str,
    verdicts: Mapping[int, MatchVerdict],
    unsuppressed_verdicts: Iterable[MatchVerdict],
) -> MatchedVulnerability:
    """Builds a matched vulnerability, deriving its status, severity and sort key from its verdicts.

    Args:
        ids: The primary ID, followed by its aliases.
        summary: A one-line description.
        verdicts: All verdicts, keyed by component ID. Must not be empty.
        unsuppressed_verdicts: The verdicts to which no suppression applies.
    """
    distinct_verdicts = set(unsuppressed_verdicts)
    status = max([verdict.status for verdict in distinct_verdicts], default=MatchStatus.NOT_AFFECTED)
    worst_verdicts = [verdict for verdict in distinct_verdicts if verdict.status is status] or verdicts.values()
    severity = min([verdict.severity for verdict in worst_verdicts], key=_severity_sort_key)
    level, score = _severity_sort_key(severity)
    sort_key = f"{MatchStatus.AFFECTED - status}{level}{score:03}{ids[0]}"
    has_fix = any(verdict.fixed_version for verdict in worst_verdicts)
    return MatchedVulnerability(sort_key, ids[0], ids, summary, verdicts, status, severity, has_fix)


def _severity_sort_key(severity: SeverityRating) -> tuple[int, int]:
    return WORST_FIRST.index(severity.level), 100 - round(severity.score * 10)


def merge_verdicts(first: MatchVerdict, second: MatchVerdict, scheme: str) -> MatchVerdict:
    """Merges two advisories' verdicts on a component, keeping the worse status and the higher fixed version."""
    worse_verdict = max(first, second, key=lambda verdict: verdict.status)
    fixes = [verdict.fixed_version for verdict in (first, second) if verdict.fixed_version]
    fixed_version = max(fixes, key=lambda version: get_version_key(scheme, version), default="")
    return MatchVerdict(
        worse_verdict.status,
        fixed_version,
        max(first.severity, second.severity),
        worse_verdict.unknown_reason,
        first.is_fix_installed and second.is_fix_installed,
    )


class PackageOrigin(NamedTuple):
    """The properties of a package that determine whether a feed covers it."""

    #: The OSV ecosystem, or the name of an unsupported distribution. Empty for other unsupported packages.
    ecosystem: str
    release: str
    unknown_reason: UnknownReason | None


@dataclass(frozen=True, slots=True)
class Matches:
    """An immutable snapshot of matching results. Arrays are indexed by SBOM document number."""

    #: The number of matched SBOMs. Documents with this number or higher are not matched yet.
    documents: int = 0
    components: Mapping[int, SbomComponent] = field(default_factory=dict)
    #: The vulnerabilities that have at least one verdict, keyed by ID.
    vulnerabilities: Mapping[str, MatchedVulnerability] = field(default_factory=dict)
    #: The matched packages, and the modification times of their advisories, keyed by advisory ID.
    packages: Set[PackageKey] = frozenset()
    modified_ms: Mapping[str, int] = field(default_factory=dict)
    #: For each origin, a mask of the SBOMs that contain its packages.
    origins: Mapping[PackageOrigin, npt.NDArray[np.bool_]] = field(default_factory=dict)
    #: For each package type, a mask of the SBOMs that list all packages of that type.
    covering: Mapping[str, npt.NDArray[np.bool_]] = field(default_factory=dict)
    #: The IDs of components that cannot be matched (such as those without a package URL), keyed by lowercase name.
    unidentified: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    #: The builds that their distribution's feed does not cover, keyed by component ID.
    uncovered: Mapping[int, UncoveredBuild] = field(default_factory=dict)
    #: The Ubuntu builds that nothing shows to be built for their system's release, by package and component ID.
    unconfirmed: Mapping[PackageKey, Mapping[int, Build]] = field(default_factory=dict)
    #: The advisories that apply to all packages of an ecosystem or release.
    wildcards: Sequence[Advisory] = ()
