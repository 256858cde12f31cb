"""Declares and reports the state of one node, and reads its drift."""

from __future__ import annotations

from typing import Any

from controller.fleet.twin.configuration_drift import configuration_hash
from controller.fleet.twin.drift import DriftAnalyzer, NodeDrift
from controller.fleet.twin.node import find_node
from federation.events.aspects import (
    ACTUAL_STATE,
    DESIRED_STATE,
    DRIFT_WAIVER,
    EXISTENCE,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
)
from federation.events.identifiers import Aspect
from souverix.internal.v1 import facts_pb2
from souverix.v1 import drift_pb2, node_pb2, policy_pb2
from tests.federation_fixture import ROOT, MemoryController, root_controller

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


def put(tree: MemoryController, aspect: Aspect, body: Any, subject: str = NODE) -> None:
    tree.submit(lambda p: p.write(ZONE, subject, aspect, body, principal="user:a"))


def add_node(tree: MemoryController, subject: str, **spec: Any) -> None:
    put(tree, EXISTENCE, facts_pb2.Existence(exists=True), subject)
    put(tree, PLACEMENT, facts_pb2.Placement(domain=ZONE, epoch=1), subject)
    put(tree, NODE_SPEC, node_pb2.NodeSpec(**spec), subject)


def desire(tree: MemoryController, config: dict[str, Any] | None = None, **fields: Any) -> None:
    body = node_pb2.DesiredState(**fields)
    if config is not None:
        body.configuration.SetInParent()
        body.configuration.update(config)
        body.config_hash = configuration_hash(body.configuration)
    put(tree, DESIRED_STATE, body)


def report(
    tree: MemoryController,
    config: dict[str, Any] | None = None,
    subject: str = NODE,
    **fields: Any,
) -> None:
    body = node_pb2.ActualState(**fields)
    if config is not None:
        body.configuration.SetInParent()
        body.configuration.update(config)
        body.config_hash = configuration_hash(body.configuration)
    put(tree, ACTUAL_STATE, body, subject)


def put_policy(
    tree: MemoryController,
    domain: str,
    policy: str = "base",
    config: dict[str, Any] | None = None,
    **spec: Any,
) -> None:
    body = policy_pb2.PolicySpec(**spec)
    if config is not None:
        body.configuration.update(config)

    def decide(p: Any) -> None:
        existence = facts_pb2.Existence(exists=True)
        p.write(domain, f"policies/{policy}", EXISTENCE, existence, principal="user:a")
        p.write(domain, f"policies/{policy}", POLICY, body, principal="user:a")

    tree.submit(decide)


def waive(tree: MemoryController, *waivers: drift_pb2.DriftWaiver) -> None:
    put(tree, DRIFT_WAIVER, facts_pb2.DriftWaivers(waivers=waivers))


def waiver(tree: MemoryController, field: str, **fields: Any) -> drift_pb2.DriftWaiver:
    made = drift_pb2.DriftWaiver(field=field, reason="test", any_value=True, **fields)
    made.expire_time.FromMilliseconds(tree.now_ms + 60_000)
    return made


def drift(tree: MemoryController, later_ms: int = 0) -> NodeDrift:
    at = find_node(tree.state, NODE)
    assert at is not None
    return DriftAnalyzer(tree.state, tree.now_ms + later_ms).drift_of(at)


def shown(tree: MemoryController, later_ms: int = 0) -> drift_pb2.Drift:
    return drift(tree, later_ms).message(details=True)


def limit(**fields: Any) -> policy_pb2.ValueLimit:
    return policy_pb2.ValueLimit(value="gateway.peers", **fields)


def agent(version: str, **configuration: str) -> dict[str, node_pb2.ComponentSpec]:
    """What is declared for a component that is called "agent"."""
    spec = node_pb2.ComponentSpec(target_version=version)
    if configuration:
        spec.configuration.update(configuration)
    return {"agent": spec}
