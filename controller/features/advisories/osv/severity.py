"""Rates a vulnerability from CVSS vectors and from the words of distributions and databases.

A distribution's word counts before a vector: it is about the package as that distribution builds it. Without any
rating, the severity is unknown, and never low.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Iterable
from typing import Final, NamedTuple

#: Vectors whose scores are remembered. CVSS 3.1 has 2,592 base vectors.
SCORE_CACHE_SIZE: Final = 8192

#: Longest vector that is scored. One of CVSS 4.0 with all metrics has about 200 characters.
MAX_VECTOR_BYTES: Final = 256


class Level(enum.IntEnum):
    """How severe a vulnerability is. `UNKNOWN` sorts first, but does not mean harmless."""

    UNKNOWN = 0
    UNIMPORTANT = 1
    LOW = 2
    MEDIUM = 3
    HIGH = 4
    CRITICAL = 5


class Severity(NamedTuple):
    """A rating. Of several ratings of one vulnerability, `max` gives the worst that is known."""

    level: Level = Level.UNKNOWN
    #: The CVSS score, up to 10. Zero: there is none, or the distribution has chosen another level than the score's.
    score: float = 0.0


_WORDS: Final = {
    "unimportant": Level.UNIMPORTANT,
    "negligible": Level.UNIMPORTANT,
    "low": Level.LOW,
    "medium": Level.MEDIUM,
    "moderate": Level.MEDIUM,
    "high": Level.HIGH,
    "important": Level.HIGH,
    "critical": Level.CRITICAL,
}

#: The lowest score of each level (CVSS 3.1, section 5).
_LOWEST_SCORES: Final = (
    (9.0, Level.CRITICAL),
    (7.0, Level.HIGH),
    (4.0, Level.MEDIUM),
    (0.1, Level.LOW),
    (0.0, Level.UNIMPORTANT),
)


def rate(scores: Iterable[tuple[str, str]], distribution_word: str, database_word: str) -> Severity:
    """Returns the severity for OSV's pairs of type and score, and two words that may be empty.

    Of the vectors, the worst of the newest CVSS version counts. What cannot be read is ignored.
    """
    stated, scored = _level(distribution_word), []
    for kind, text in scores:
        if kind == "Ubuntu":
            stated = stated or _level(text)
        elif len(text) <= MAX_VECTOR_BYTES and (severity := _scored(kind, text)):
            scored.append((kind, severity))
    general = max(scored)[1] if scored else Severity(_level(database_word))
    return Severity(stated) if stated and stated != general.level else general


def _level(word: str) -> Level:
    # Debian marks an urgency that it has taken from the NVD with asterisks.
    return _WORDS.get(word.lower().rstrip("*"), Level.UNKNOWN)


@functools.lru_cache(SCORE_CACHE_SIZE)
def _scored(kind: str, vector: str) -> Severity | None:
    import cvss  # A controller without a feed does not need it.

    read = {"CVSS_V2": cvss.CVSS2, "CVSS_V3": cvss.CVSS3, "CVSS_V4": cvss.CVSS4}.get(kind)
    if read is None:
        return None
    try:
        score = float(read(vector).base_score)
    except cvss.CVSSError:
        return None
    level = next(level for lowest, level in _LOWEST_SCORES if score >= lowest)
    # CVSS 2 has no level above "high".
    return Severity(min(level, Level.HIGH) if kind == "CVSS_V2" else level, score)
