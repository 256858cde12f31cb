"""Builds a controller's records of a node."""

from typing import Any

from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.evidence import LifecycleEvidence
from controller.fleet.lifecycle.stages import LifecycleStage
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2
from tests.support.builders.components import running_app

OK = node_pb2.RUNTIME_HEALTH_OK
FAILED = node_pb2.RUNTIME_HEALTH_FAILED


def node_records(
    stage: LifecycleStage,
    mode: Any = Mode.LIVE,
    health: Any = OK,
    hlcs: tuple[int, int, int] = (1, 2, 3),
    **recorded: Any,
) -> LifecycleEvidence:
    """Records by stage, mode and health; `hlcs` are those of stage, link and report."""
    link = connectivity_pb2.LinkState(mode=mode, reason="first_contact")
    report, report_hlc = node_pb2.ActualState(), 0
    if health is not None:
        runtime = node_pb2.RuntimeState(health=health, health_reason="disk full")
        report = node_pb2.ActualState(components=running_app("1.2.3"), runtime=runtime)
        report_hlc = hlcs[2]
    state = lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state, **recorded)
    return LifecycleEvidence(state, hlcs[0], 1, link, hlcs[1], report, report_hlc)
