"""A rollout's progress by domain is bounded, and names its exceptions."""

from controller.features.rollouts.counts import Counts
from controller.features.rollouts.domain_progress import group_progress
from souverix.v1.rollout_pb2 import RolloutProgress


def test_common_statuses_do_not_hide_rare_ones_among_1000_zones() -> None:
    statuses = ["done"] * 698 + ["unreachable"] * 300 + ["updating", "failed"]
    zones = [
        RolloutProgress(domain=f"z{index}", domain_count=1, status=status, waves=[Counts(ready=2)])
        for index, status in enumerate(statuses)
    ]

    rows = list(group_progress(zones))

    assert [row.domain_count for row in rows] == [1, 1, 1, 1, 297, 1, 1, 1, 1, 695]
    assert (rows[0].domain, rows[5].domain) == ("z999", "z998")
    assert sum(row.waves[0].ready for row in rows) == 2000
