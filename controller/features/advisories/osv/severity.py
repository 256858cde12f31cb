"""Rates a vulnerability from CVSS vectors and from severity labels such as "important".

A distribution's label takes precedence over CVSS, because it reflects how that distribution builds the package. An
unrated vulnerability has unknown severity, never low.
"""

import enum
import functools
from collections.abc import Iterable
from typing import Final, NamedTuple

# Imported lazily: only needed once a feed exists.
lazy import cvss

#: The number of scored vectors to cache. CVSS 3.1 has 2,592 base vectors.
SCORE_CACHE_SIZE: Final = 8192

#: Maximum vector length. A CVSS 4.0 vector with all metrics has about 200 characters.
MAX_VECTOR_BYTES: Final = 256


class SeverityLevel(enum.IntEnum):
    """How severe a vulnerability is. `UNKNOWN` sorts first, but does not mean harmless."""

    UNKNOWN = 0
    UNIMPORTANT = 1
    LOW = 2
    MEDIUM = 3
    HIGH = 4
    CRITICAL = 5


class SeverityRating(NamedTuple):
    """A severity level and score. Ordered so that `max` returns the worst known rating."""

    level: SeverityLevel = SeverityLevel.UNKNOWN
    #: The CVSS score, up to 10. Zero if there is no score, or if the distribution overrides the score's level.
    score: float = 0.0


_LEVELS_BY_LABEL: Final = {
    "unimportant": SeverityLevel.UNIMPORTANT,
    "negligible": SeverityLevel.UNIMPORTANT,
    "low": SeverityLevel.LOW,
    "medium": SeverityLevel.MEDIUM,
    "moderate": SeverityLevel.MEDIUM,
    "high": SeverityLevel.HIGH,
    "important": SeverityLevel.HIGH,
    "critical": SeverityLevel.CRITICAL,
}

#: The lowest score of each level (CVSS 3.1, section 5).
_LOWEST_SCORES: Final = (
    (9.0, SeverityLevel.CRITICAL),
    (7.0, SeverityLevel.HIGH),
    (4.0, SeverityLevel.MEDIUM),
    (0.1, SeverityLevel.LOW),
    (0.0, SeverityLevel.UNIMPORTANT),
)


def rate_severity(scores: Iterable[tuple[str, str]], distribution_label: str, database_label: str) -> SeverityRating:
    """Computes a severity from OSV (type, score) pairs and two optional severity labels.

    Uses the highest score of the newest CVSS version, and falls back to `database_label`. `distribution_label`
    overrides both. Invalid values are ignored.
    """
    override, cvss_ratings = _parse_level(distribution_label), []
    for kind, text in scores:
        if kind == "Ubuntu":
            override = override or _parse_level(text)
        elif len(text) <= MAX_VECTOR_BYTES and (severity := _score_vector(kind, text)):
            cvss_ratings.append((kind, severity))
    base_rating = max(cvss_ratings)[1] if cvss_ratings else SeverityRating(_parse_level(database_label))
    return SeverityRating(override) if override and override != base_rating.level else base_rating


def _parse_level(label: str) -> SeverityLevel:
    # Debian appends asterisks to urgencies copied from the NVD.
    return _LEVELS_BY_LABEL.get(label.lower().rstrip("*"), SeverityLevel.UNKNOWN)


@functools.lru_cache(SCORE_CACHE_SIZE)
def _score_vector(kind: str, vector: str) -> SeverityRating | None:
    parse = {"CVSS_V2": cvss.CVSS2, "CVSS_V3": cvss.CVSS3, "CVSS_V4": cvss.CVSS4}.get(kind)
    if parse is None:
        return None
    try:
        score = float(parse(vector).base_score)
    except cvss.CVSSError:
        return None
    level = next(level for lowest, level in _LOWEST_SCORES if score >= lowest)
    # CVSS 2 has no level above "high".
    return SeverityRating(min(level, SeverityLevel.HIGH) if kind == "CVSS_V2" else level, score)
