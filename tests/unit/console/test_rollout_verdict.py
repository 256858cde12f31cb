"""The rollout page's headings never claim more than its table shows."""

from typing import Any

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


@pytest.mark.parametrize(
    ("changes", "report_changes", "headline"),
    [
        ({}, {}, "Updating wave 1 of 3"),
        ({}, {"advice": "ADVICE_UNKNOWN"}, "Updating wave 1 of 3"),
        ({"released_waves": 2, "waves": [{"succeeded": 1}, {"updating": 1}, {}]}, {}, "Updating wave 2 of 2"),
        ({"strategy": {}, "waves": [{"updating": 1}]}, {}, "Updating wave 1 of 1"),
        ({"waves": [{"deferred": 1}, {}, {}]}, {}, "Waiting in wave 1 of 2"),
        ({"state": "ROLLOUT_STATE_TAIL", "waves": [{"succeeded": 1}]}, {}, "Waiting for the remaining nodes"),
        ({"state": "ROLLOUT_STATE_WAITING"}, {}, "Not safe to advance yet"),
        ({"waves": [{"succeeded": 1}, {"failed": 1, "updating": 1}, {}]}, {}, "Not safe to advance yet"),
        ({"waves": [{"blocked": 1}, {}, {}]}, {}, "Not safe to advance yet"),
        ({}, {"domains": [{"unreachable": True}]}, "Not safe to advance yet"),
        ({}, {"sites": [{"state": "ROLLOUT_STATE_PAUSED"}]}, "Not safe to advance yet"),
        ({}, {"progress": [{"separate": True, "waves": [{"failed": 1}]}]}, "Not safe to advance yet"),
    ],
)
def test_only_a_problem_turns_progress_into_a_warning(
    changes: dict[str, Any], report_changes: dict[str, Any], headline: str
) -> None:
    running: dict[str, Any] = {
        "state": "ROLLOUT_STATE_RUNNING",
        "strategy": {"waves": [{}, {}]},
        "waves": [{"soaking": 1}, {"ready": 1}, {"ready": 1}],
    }
    waiting: dict[str, Any] = {"advice": "ADVICE_WAIT"}
    report = ExplainRolloutResponse(**waiting | report_changes)

    verdict = build_verdict(Rollout(**running | changes), report)

    assert (verdict.headline, verdict.tone) == (headline, "warn" if headline.startswith("Not safe") else "")


def test_the_first_reason_is_the_cause_of_the_warning() -> None:
    rollout = Rollout(state="ROLLOUT_STATE_TAIL", strategy={}, waves=[{"unapplied": 2}])
    waiting = "no final result yet from air-gapped island"
    report = ExplainRolloutResponse(advice="ADVICE_WAIT", reasons=[waiting], progress=[{"waves": [{"unapplied": 2}]}])

    verdict = build_verdict(rollout, report)

    assert verdict == ("Not safe to advance yet", "warn", ["2 nodes have not applied the change", waiting])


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
