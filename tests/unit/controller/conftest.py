"""Time in the tests of controllers, and fixtures that the tests of several features use."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.attention import api as attention_service
from controller.features.attention import feed as attention_feed
from controller.features.attention import reconciler as attention
from controller.features.lifecycle import quarantine
from controller.features.lifecycle.reconciler import LifecycleReconciler
from controller.nodelink import connectivity
from controller.replica import continuity
from controller.rpc import watching
from souverix.v1 import node_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import report, root_served

#: Intervals that affect only how soon something is noticed.
PAUSES_S: tuple[tuple[object, str, float], ...] = (
    (attention, "RECHECK_S", 0.1),
    (attention_feed, "PAUSE_S", 0.02),
    (attention_feed, "SWEEP_S", 0.1),
    (attention_service, "UPDATE_INTERVAL_S", 0.02),
    (LifecycleReconciler, "pause_s", 0.05),
    (quarantine, "POLL_INTERVAL_S", 0.05),
    (connectivity, "SWEEP_INTERVAL_S", 0.1),
    (continuity, "WITNESS_INTERVAL_S", 0.1),
    (watching, "POLL_INTERVAL_S", 0.1),
)


@pytest.fixture(autouse=True)
def _time(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs asynchronous tests on the clock of tests. Where that runs in real time, controllers check more often."""
    if inspect.iscoroutinefunction(request.function):
        request.getfixturevalue("clock")
    if "outside" not in request.fixturenames:
        return
    for place, name, pause_s in PAUSES_S:
        assert getattr(place, name) > pause_s
        monkeypatch.setattr(place, name, pause_s)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """The root's controller, ready to be written to."""
    async with root_served(tmp_path / "root") as controller:
        yield controller


@pytest.fixture
def builder() -> CryptoSigner:
    """Builds and signs artifacts."""
    return CryptoSigner.generate_ed25519()


@pytest.fixture
async def upgraded(root: Controller) -> Controller:
    """A node that was registered, and reported three versions one after the other."""
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1"))
    for version in ("1.4.5", "1.4.6", "1.4.7"):
        await report(root, node_pb2.ActualState(reported_version=version))
    return root
