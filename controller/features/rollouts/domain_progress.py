"""Summarizes a rollout's waves by domain, in a bounded number of rows.

Every status keeps rows of its own, so a common exception cannot hide a rare one. For example, 300 unreachable zones
become three named rows and one row for the other 297, and the only zone that is still updating is named too.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from controller.features.rollouts.counts import FAILED, IN_PROGRESS, count_nodes, sum_by_wave
from souverix.v1.rollout_pb2 import RolloutProgress

#: The values of `RolloutProgress.status`, exceptions first.
STATUSES: Final = (
    "failed", "unreachable", "held", "updating", "queued", "air-gapped", "pending", "done",
)  # fmt: skip

#: Up to this many domains are all named.
MAX_UNGROUPED: Final = 16

#: In a larger rollout, this many domains are named for each status.
NAMED_PER_STATUS: Final = 3

_HELD: Final = ("blocked", "deferred", "unapplied")

#: The node states that give a domain a status.
STATES_BY_STATUS: Final[dict[str, tuple[str, ...]]] = {
    "failed": FAILED,
    "updating": IN_PROGRESS,
    "queued": ("ready",),
    "held": _HELD,
}


def classify_progress(row: RolloutProgress, open_wave_count: int, *, is_unreachable: bool) -> str:
    """Returns a domain's status, given the number of waves whose nodes may start."""
    open_waves = row.waves[:open_wave_count]
    conditions = (
        ("failed", count_nodes(row.waves, *FAILED)),
        ("done", not count_nodes(row.waves, *IN_PROGRESS, *_HELD, "ready")),
        ("unreachable", is_unreachable),
        ("air-gapped", row.separate and row.last_known),
        ("updating", count_nodes(row.waves, *IN_PROGRESS)),
        ("queued", count_nodes(open_waves, "ready")),
        ("held", count_nodes(open_waves, *_HELD)),
    )
    return next((status for status, applies in conditions if applies), "pending")


def group_progress(rows: Sequence[RolloutProgress]) -> Iterator[RolloutProgress]:
    """Yields the rows in the order of `STATUSES`, and sums the surplus rows of each status."""
    for status in STATUSES:
        group = sorted(
            (row for row in rows if row.status == status),
            key=lambda row: (-count_nodes(row.waves, *FAILED), row.domain),
        )
        if len(rows) <= MAX_UNGROUPED or len(group) <= NAMED_PER_STATUS + 1:
            yield from group
        else:
            yield from group[:NAMED_PER_STATUS]
            yield _sum_rows(group[NAMED_PER_STATUS:])


def _sum_rows(rows: Sequence[RolloutProgress]) -> RolloutProgress:
    times = [row.as_of_time for row in rows if row.last_known]
    oldest = min(times, key=lambda time: time.seconds, default=None)
    modes = {row.controller_mode for row in rows}
    return RolloutProgress(
        domain_count=len(rows),
        status=rows[0].status,
        waves=sum_by_wave([row.waves for row in rows]),
        separate=any(row.separate for row in rows),
        last_known=bool(times),
        as_of_time=oldest if oldest and oldest.seconds else None,
        controller_mode=modes.pop() if len(modes) == 1 else None,
    )
