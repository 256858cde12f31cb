"""Builders for advisories and archives."""

import random
from typing import Any

from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip


def fir_advisory(id_: str, day: int, *ecosystems: str, **fields: Any) -> bytes:
    """Returns a record about the package "fir" that was modified on a day of January 2024."""
    entries = (osv_affected(ecosystem, "fir", "introduced=0 fixed=2") for ecosystem in ecosystems or ["PyPI"])
    return osv_record(id_, *entries, modified=f"2024-01-{day:02}T00:00:00Z", **fields)


def pypi_archive(day: int, count: int, *more: bytes, size_bytes: int = 0) -> bytes:
    """Returns a PyPI archive whose last record has the given day, and whose first has incompressible data."""
    noise = random.Random(0).randbytes(size_bytes).hex()
    days = enumerate([*[1] * (count - 1), day])
    return build_zip([*(fir_advisory(f"P-{n}", d, details="" if n else noise) for n, d in days), *more])


def feed_summary(feeds: Any) -> dict[str, tuple[int, int | None]]:
    """Returns the number of advisories and the day of each feed."""
    return {
        feed.ecosystem: (
            feed.advisory_count,
            feed.content_time.ToDatetime().day if feed.HasField("content_time") else None,
        )
        for feed in feeds
    }
