"""Declares and reports the state of one node, and reads its drift."""

from typing import Any

from controller.fleet.revisions.decisions import draft_stop
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.node import find_node
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, DRIFT_WAIVER, EXISTENCE, NODE_SPEC, PLACEMENT
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import drift_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tools.lab.policies import write_policy

ZONE = "edge-a1"
NODE = "nodes/n1"
UNKNOWN = drift_pb2.DRIFT_STATE_UNKNOWN
IN_SPEC = drift_pb2.DRIFT_STATE_IN_SPEC
DRIFTING = drift_pb2.DRIFT_STATE_DRIFTING
MEDIUM = drift_pb2.DRIFT_SEVERITY_MEDIUM
HIGH = drift_pb2.DRIFT_SEVERITY_HIGH


def tree_with_node() -> MemoryController:
    """The root with a region and a zone below it, and a node in the zone."""
    root = root_controller()
    root.declare("region-a", ROOT)
    root.declare(ZONE, "region-a")
    add_node(root, NODE)
    return root


def write_record(tree: MemoryController, aspect: Aspect, body: Any, subject: str = NODE) -> None:
    tree.submit(lambda p: p.write(ZONE, subject, aspect, body, principal="user:a"))


def add_node(tree: MemoryController, subject: str, **spec: Any) -> None:
    write_record(tree, EXISTENCE, records_pb2.Existence(exists=True), subject)
    write_record(tree, PLACEMENT, records_pb2.Placement(domain=ZONE, epoch=1), subject)
    write_record(tree, NODE_SPEC, node_pb2.NodeSpec(**spec), subject)


def write_override(
    tree: MemoryController, config: dict[str, Any] | None = None, target_version: str = "", **fields: Any
) -> None:
    """Writes the node's override. `config` and `target_version` are those of the component "app"."""
    components = app(target_version, config) | fields.pop("components", {})
    write_record(tree, DESIRED_STATE, node_pb2.DesiredState(components=components, **fields))


def write_report(
    tree: MemoryController,
    config: dict[str, Any] | None = None,
    subject: str = NODE,
    reported_version: str = "",
    **fields: Any,
) -> None:
    """Writes a node's report. `config` and `reported_version` are those of the component "app"."""
    body = node_pb2.ActualState(**fields)
    if reported_version or config is not None:
        body.components.extend(running_app(reported_version, config))
    write_record(tree, ACTUAL_STATE, body, subject)


def put_policy(
    tree: MemoryController,
    domain: str,
    policy: str = "base",
    config: dict[str, Any] | None = None,
    target_version: str = "",
    **spec: Any,
) -> None:
    """Writes a policy. `config` and `target_version` are those of the component "app"."""
    components = app(target_version, config) | spec.pop("components", {})
    body = policy_pb2.PolicySpec(components=components, **spec)
    tree.submit(lambda p: write_policy(p, domain, policy, body, principal="user:a"))


def stop_rollout(tree: MemoryController, *, abort: bool, domain: str = ROOT) -> None:
    """Pauses or aborts, in `domain`, the current revision of the root's policy "base"."""
    current = read_policy_history(tree.state, ROOT, "base").current
    assert current is not None
    draft = draft_stop(
        tree.state,
        current.rollout,
        domain,
        cause="test",
        abort=abort,
        reason="n9 failed",
        principal="user:a",
        now_ms=tree.now_ms,
    )
    assert draft is not None
    key, body = draft
    tree.submit(lambda p: p.write(*key, body, principal="user:a"))


def waive(tree: MemoryController, *waivers: drift_pb2.DriftWaiver) -> None:
    write_record(tree, DRIFT_WAIVER, records_pb2.DriftWaivers(waivers=waivers))


def build_waiver(tree: MemoryController, field: str, **fields: Any) -> drift_pb2.DriftWaiver:
    waiver = drift_pb2.DriftWaiver(field=field, reason="test", any_value=True, **fields)
    waiver.expire_time.FromMilliseconds(tree.now_ms + 60_000)
    return waiver


def compute_drift(tree: MemoryController, later_ms: int = 0) -> NodeDrift:
    at = find_node(tree.state, NODE)
    assert at is not None
    return DriftAnalyzer(tree.state, tree.now_ms + later_ms).compute_drift(at)


def drift_message(tree: MemoryController, later_ms: int = 0) -> drift_pb2.Drift:
    return compute_drift(tree, later_ms).to_message(details=True)


def peer_limit(**fields: Any) -> policy_pb2.ValueLimit:
    return policy_pb2.ValueLimit(value="gateway.peers", **fields)


def agent_component(version: str, **configuration: str) -> dict[str, node_pb2.ComponentSpec]:
    """Returns the declaration of a component named "agent"."""
    spec = node_pb2.ComponentSpec(target_version=version)
    if configuration:
        spec.configuration.update(configuration)
    return {"agent": spec}
