"""An unattended pipeline does not cancel an operator's decision, and fails when the rollout fails."""

from __future__ import annotations

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import Fleet
from tests.fleet.sites import Sites

ONE = {"maxUnavailable": 1, "soakTime": "10s"}


@pytest.mark.parametrize(("action", "state"), [("abort", "ABORTED"), ("pause", "PAUSED")])
def test_watching_a_failed_rollout_fails_the_pipeline(
    sites: Sites, action: str, state: str
) -> None:
    sites.add_node("n1")
    sites.start(strategy := ONE | {"onFailure": action})
    sites.push("2.0-bad", strategy)
    assert state in sites.ctl("rollout status global/sip --watch", code=ExitCode.STOPPED).out

    wait = "wait rollout global/sip --for"
    assert f"global/sip is {state}" in sites.ctl(wait, "state=COMPLETED", code=ExitCode.STOPPED).err
    sites.ctl(wait, f"state={state}")
    sites.ctl("rollout status global/sip")


def test_waiting_for_a_stopped_job_fails(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create node offline")
    ctl("create job global/restart --action restart --yes")
    ctl("rollout pause --job global/restart --reason 'busy hour'")
    waited = ctl("wait job global/restart --for rollout.state=COMPLETED", code=ExitCode.STOPPED)
    assert "job global/restart is PAUSED: busy hour" in waited.err
    ctl("rollout status --job global/restart --watch", code=ExitCode.STOPPED)
