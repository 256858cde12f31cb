"""The records of a large, realistic fleet: each node's desired and reported state.

The nodes have few releases and configurations, and most are in their desired state. Measurements differ between nodes.
No node is connected, and no connectivity mode will change soon: most nodes connect at intervals, the others are
disconnected.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2, policy_pb2

NODES_PER_ZONE = 1_000
ZONES_PER_REGION = 50

BUNDLES = 20
DECLARATIONS = 200

REALM = "ims.mnc001.mcc001.3gppnetwork.org"

#: How nodes differ from what is declared, with percentages.
REPORTS = {"as declared": 88, "older release": 6, "another limit": 4, "another codec too": 2}

_HOUR_S = 3600

#: The maximum time since a node's last contact. After a day, an offline node would become DISCONNECTED.
_LONGEST_AGO_S = 20 * _HOUR_S


class NodeRecords(NamedTuple):
    """The records of one node, by aspect."""

    node: str
    zone: str
    bodies: dict[str, Any]


def region_of(zone: str) -> str:
    """Returns the region of a zone."""
    return f"region-{int(zone.removeprefix('zone-')) // ZONES_PER_REGION:02}"


def node_name(number: int) -> str:
    """Returns the id of a node."""
    return f"zone-{number // NODES_PER_ZONE:04}-n{number % NODES_PER_ZONE:04}"


def policies() -> Iterator[tuple[str, policy_pb2.PolicySpec]]:
    """Returns the policies to which nodes refer, by id."""
    for number in range(BUNDLES):
        yield (
            f"bundle-{number:02}",
            policy_pb2.PolicySpec(
                display_name=f"Access edge, service class {number}",
                version=f"policy-v3.{number % 7}",
                constraints=node_pb2.Constraints(maintenance_window="Sun 02:00-04:00 UTC"),
            ),
        )


def fleet(count: int, now_s: int, seed: int = 1) -> Iterator[NodeRecords]:
    """Yields node records, with `NODES_PER_ZONE` nodes per zone. The seed and the time determine the result."""
    rng = random.Random(seed)
    declarations = [_declared(rng) for _ in range(DECLARATIONS)]
    reports = [{kind: _reported(declared, kind) for kind in REPORTS} for declared in declarations]
    kinds = [kind for kind, percentage in REPORTS.items() for _ in range(percentage)]
    for number in range(count):
        node = node_name(number)
        which, since_s = rng.randrange(DECLARATIONS), now_s - rng.randrange(_HOUR_S, _LONGEST_AGO_S)
        bodies = {
            "placement": records_pb2.Placement(domain=node[:9], epoch=1),
            "existence": records_pb2.Existence(exists=True, time={"seconds": 1_700_000_000}),
            "node_spec": _spec(rng, number),
            "desired_state": declarations[which],
            "actual_state": _report(rng, reports[which][rng.choice(kinds)], since_s),
            "lifecycle": lifecycle_pb2.LifecycleState(
                phase=rng.choice(_PHASES), last_transition_time={"seconds": since_s}
            ),
            "link_state": rng.choice(_LINKS)(since_s),
        }
        yield NodeRecords(node, node[:9], bodies)


def _declared(rng: random.Random) -> node_pb2.DesiredState:
    body = node_pb2.DesiredState(
        policy=f"bundle-{rng.randrange(BUNDLES):02}",
        components={
            "gateway": node_pb2.ComponentSpec(target_version=f"1.{rng.choice((4, 4, 5))}.{rng.randrange(1, 10)}")
        },
        constraints=node_pb2.Constraints(maintenance_window="Sun 02:00-04:00 UTC", min_battery_pct=30),
    )
    body.components["gateway"].configuration.update(
        {
            "realm": REALM,
            "upstreams": ["10.0.0.1:5060", "10.0.0.2:5060"],
            "codecs": ["opus", "amr-wb"],
            "limit": rng.randrange(1000),
        }
    )
    return body


def _reported(declared: node_pb2.DesiredState, kind: str) -> node_pb2.ActualState:
    body = node_pb2.ActualState(policy=declared.policy, policy_version=f"policy-v3.{int(declared.policy[-2:]) % 7}")
    spec = declared.components["gateway"]
    component = body.components.add(name="gateway", version=spec.target_version, configuration=spec.configuration)
    if kind == "older release":
        component.version = f"1.3.{spec.target_version[-1]}"
    elif kind == "another limit":
        component.configuration["limit"] = 400.5
    elif kind == "another codec too":
        component.configuration["codecs"] = ["opus", "amr-wb", "pcmu"]
    component.config_hash = compute_configuration_hash(component.configuration)
    return body


def _report(rng: random.Random, template: node_pb2.ActualState, at_s: int) -> node_pb2.ActualState:
    body = node_pb2.ActualState()
    body.CopyFrom(template)
    runtime = body.runtime
    runtime.health = rng.choice(_HEALTHS)
    runtime.battery_pct = rng.randrange(101)
    runtime.health_reason = "all functions answer within their limits"
    runtime.uptime.seconds = rng.randrange(10_000_000)
    runtime.last_heartbeat_time.seconds = body.report_time.seconds = at_s
    return body


def _spec(rng: random.Random, number: int) -> node_pb2.NodeSpec:
    tags = ["access", f"rack-{number % 40}", f"site-{number % 700}"]
    if rng.random() < 0.02:
        tags.append("lab")
    return node_pb2.NodeSpec(
        display_name=f"Access edge {number}",
        kind=node_pb2.NODE_KIND_EDGE,
        tags=tags,
        labels={"owner": f"team-{number % 12}"},
    )


def _link(mode: connectivity_pb2.ConnectivityMode, reason: str, since_s: int) -> Any:
    link = connectivity_pb2.LinkState(
        mode=mode,
        previous_mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE,
        reason=reason,
        evidence="nothing heard for 3600 s",
        since={"seconds": since_s},
        last_seen_time={"seconds": since_s},
    )
    if mode == connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED:
        link.sync_interval.seconds = 12 * _HOUR_S
    return link


#: Chosen with equal probability.
_LINKS = (
    17 * [partial(_link, connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED, "visits")]
    + 2 * [partial(_link, connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS, "connection_lost")]
    + [partial(_link, connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED, "silent_too_long")]
)
_PHASES = (
    97 * [lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE]
    + 2 * [lifecycle_pb2.LIFECYCLE_PHASE_UPDATING]
    + [lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED]
)
_HEALTHS = 96 * [node_pb2.RUNTIME_HEALTH_OK] + 3 * [node_pb2.RUNTIME_HEALTH_DEGRADED] + [node_pb2.RUNTIME_HEALTH_FAILED]
