"""These tests run a controller in the test's own process, but in real time and with real sockets."""

import pytest

from controller.features.attention import api as attention_service
from controller.features.attention import feed as attention_feed
from controller.features.attention import reconciler as attention
from controller.features.lifecycle import quarantine
from controller.features.lifecycle.reconciler import LifecycleReconciler
from controller.nodelink import connectivity
from controller.replica import continuity
from controller.rpc import watches
from controller.scheduling import polling
from tests.unit.conftest import _clock_for_coroutines
from tests.unit.controller.conftest import root

__all__ = ["_clock_for_coroutines", "root"]

#: Intervals that affect only how soon something is noticed.
PAUSES_S: tuple[tuple[object, str, float], ...] = (
    (attention, "RECHECK_S", 0.1),
    (attention_feed, "PAUSE_S", 0.02),
    (attention_feed, "PROBE_INTERVAL_S", 0.1),
    (attention_service, "UPDATE_INTERVAL_S", 0.02),
    (LifecycleReconciler, "commit_interval_s", 0.05),
    (quarantine, "POLL_INTERVAL_S", 0.05),
    (connectivity, "SWEEP_INTERVAL_S", 0.1),
    (continuity, "LAST_SEEN_HEAD_INTERVAL_S", 0.1),
    (polling, "POLL_INTERVAL_S", 0.5),
    (watches, "POLL_INTERVAL_S", 0.1),
)


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, name, pause_s in PAUSES_S:
        assert getattr(owner, name) > pause_s
        monkeypatch.setattr(owner, name, pause_s)
