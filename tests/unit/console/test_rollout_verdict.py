"""The rollout page's headings never claim more than its table shows."""

from __future__ import annotations

import pytest

from souverix.console.pages.rollout_verdict import build_verdict, describe_waves, find_wait
from souverix.v1.rollout_pb2 import ExplainRolloutResponse, Rollout, RolloutProgress


@pytest.mark.parametrize(
    ("state", "row", "tone"),
    [
        ("COMPLETED", RolloutProgress(status="done"), "good"),
        ("COMPLETED", RolloutProgress(status="done", last_known=True), ""),
        ("COMPLETED", RolloutProgress(status="failed"), ""),
        ("RUNNING", RolloutProgress(status="done", last_known=True), ""),
        ("RUNNING", RolloutProgress(status="failed", last_known=True), "bad"),
    ],
)
def test_only_current_success_is_green(state: str, row: RolloutProgress, tone: str) -> None:
    share = Rollout(state=f"ROLLOUT_STATE_{state}", share_domain="zone", strategy={})

    assert build_verdict(share, ExplainRolloutResponse(progress=[row])).tone == tone


def test_the_awaited_wave_of_an_unreachable_domain_follows_from_its_counts() -> None:
    rollout = Rollout(state="ROLLOUT_STATE_RUNNING", released_waves=2, strategy={"waves": [{}]})
    row = RolloutProgress(status="unreachable", waves=[{"succeeded": 1}, {"deferred": 1}])

    wait = find_wait(rollout, ExplainRolloutResponse(progress=[row]))

    assert wait is not None
    assert wait.wave == 2


def test_a_wave_is_not_done_while_an_unreported_domain_has_nodes_left() -> None:
    rollout = Rollout(state="ROLLOUT_STATE_RUNNING", waves=[{"succeeded": 1}])
    report = ExplainRolloutResponse(progress=[{"waves": [{"succeeded": 1}]}])
    assert describe_waves(rollout, report) == ["done"]

    report.progress.add().waves.add(deferred=1)
    assert describe_waves(rollout, report) == ["open"]
