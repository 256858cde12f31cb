"""Events like those of a zone with 2,000 nodes."""

import random
from collections.abc import Iterator
from typing import Any, NamedTuple

from federation.events.aspects import ACTUAL_STATE, AUDIT, DESIRED_STATE, INVENTORY, POLICY
from federation.events.identifiers import Aspect
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2, node_pb2, observation_pb2, policy_pb2

NODES = 2_000
POLICIES = 50

#: The kinds of ten consecutive events: nodes report more often than operators declare, and declarations are audited.
MIX: tuple[Aspect, ...] = (
    ACTUAL_STATE,
    ACTUAL_STATE,
    DESIRED_STATE,
    AUDIT,
    ACTUAL_STATE,
    INVENTORY,
    ACTUAL_STATE,
    POLICY,
    AUDIT,
    ACTUAL_STATE,
)

REALM = "ims.mnc001.mcc001.3gppnetwork.org"

_START_S = 1_700_000_000


class Record(NamedTuple):
    """The content of one event. Its domain is the zone."""

    subject: str
    aspect: Aspect
    body: Any
    principal: str
    request_id: str


def records(count: int, seed: int = 1) -> Iterator[Record]:
    """Yields `count` records, determined by the seed. Each produces an event of about 380 bytes."""
    rng = random.Random(seed)
    for number in range(count):
        aspect = MIX[number % len(MIX)]
        node = f"edge-zone-a1-n{rng.randrange(NODES)}"
        if aspect == ACTUAL_STATE:
            yield Record(f"nodes/{node}", aspect, actual_state(rng, number), f"node:{node}", "")
        elif aspect == INVENTORY:
            yield Record(f"nodes/{node}", aspect, _inventory(rng, node), f"node:{node}", "")
        elif aspect == DESIRED_STATE:
            body = declared_state(rng)
            yield Record(f"nodes/{node}", aspect, body, "user:operator", _request_id(rng))
        elif aspect == POLICY:
            subject = f"policies/p{rng.randrange(POLICIES)}"
            yield Record(subject, aspect, _policy(rng), "user:operator", _request_id(rng))
        else:
            yield Record("audit/edge-zone-a1-control", aspect, _audit(rng, node), "user:operator", "")


def values(count: int) -> list[bytes]:
    """Yields the same records as plain values, for stores without streams."""
    return [
        event_pb2.Event(
            subject=record.subject,
            request_id=record.request_id,
            principal=record.principal,
            **{record.aspect: record.body},
        ).SerializeToString()
        for record in records(count)
    ]


def _request_id(rng: random.Random) -> str:
    return f"{rng.getrandbits(128):032x}"


def _hash(rng: random.Random) -> str:
    return f"sha256:{rng.getrandbits(256):064x}"


def actual_state(rng: random.Random, number: int) -> node_pb2.ActualState:
    """Returns the node report with the given index in the run."""
    body = node_pb2.ActualState(
        policy=f"p{rng.randrange(POLICIES)}",
        policy_version=f"policy-v{rng.randrange(9)}.{rng.randrange(9)}",
        runtime=node_pb2.RuntimeState(
            health=node_pb2.RUNTIME_HEALTH_OK,
            battery_pct=rng.randrange(101),
            health_reason="all functions answer within their limits",
        ),
    )
    version = f"2.{rng.randrange(10)}.{rng.randrange(30)}"
    component = body.components.add(name="gateway", version=version, config_hash=_hash(rng))
    component.configuration.update(
        {
            "realm": REALM,
            "upstreams": ["10.0.0.1:5060", "10.0.0.2:5060", "10.0.0.3:5060"],
            "codecs": ["opus", "amr-wb"],
            "limit": 400,
        }
    )
    body.runtime.uptime.seconds = number
    body.runtime.last_heartbeat_time.seconds = _START_S + number
    body.report_time.seconds = _START_S + number
    return body


def declared_state(rng: random.Random) -> node_pb2.DesiredState:
    """Returns an operator's desired state."""
    body = node_pb2.DesiredState(
        components={"gateway": node_pb2.ComponentSpec(target_version=f"2.{rng.randrange(10)}.{rng.randrange(30)}")},
        constraints=node_pb2.Constraints(maintenance_window="Sun 02:00-04:00 UTC", min_battery_pct=30),
    )
    body.components["gateway"].configuration.update(
        {"realm": REALM, "upstreams": ["10.0.0.1:5060", "10.0.0.2:5060"], "limit": rng.randrange(1000)}
    )
    return body


def _policy(rng: random.Random) -> policy_pb2.PolicySpec:
    body = policy_pb2.PolicySpec(
        display_name="Access edge, standard service",
        version=f"policy-v{rng.randrange(9)}.{rng.randrange(9)}",
        components={"gateway": node_pb2.ComponentSpec(target_version=f"2.{rng.randrange(10)}.{rng.randrange(30)}")},
        constraints=node_pb2.Constraints(maintenance_window="Sun 02:00-04:00 UTC"),
        tags=["access", "standard", "voice", "edge-zone-a1", "2026-maintained"],
    )
    body.components["gateway"].configuration.update(
        {"realm": REALM, "codecs": ["opus", "amr-wb"], "limit": rng.randrange(1000)}
    )
    return body


def _inventory(rng: random.Random, node: str) -> observation_pb2.Inventory:
    body = observation_pb2.Inventory(
        cpu=observation_pb2.Cpu(
            vendor="Embedded Systems", model="Embedded processor 2.0 GHz", cores=4, logical_processors=8
        ),
        memory_bytes=8 << 30,
        disks=[observation_pb2.Disk(device="nvme0n1", model="M2-256", capacity_bytes=256 << 30)],
        filesystems=[
            observation_pb2.Filesystem(
                mount_point="/",
                source="/dev/nvme0n1p2",
                type="ext4",
                capacity_bytes=240 << 30,
                available_bytes=rng.randrange(240 << 30),
            )
        ],
        os=observation_pb2.OperatingSystem(id="debian", name="Debian GNU/Linux", version="12 (bookworm)"),
        kernel="Linux 6.1.0-18-amd64",
        architecture="x86_64",
        hostname=node,
    )
    body.observe_time.seconds = _START_S
    return body


def _audit(rng: random.Random, node: str) -> audit_pb2.AuditRecord:
    return audit_pb2.AuditRecord(
        principal="user:operator",
        action="souverix.v1.NodeService/UpdateNode",
        resource=f"nodes/{node}",
        source="ipv4:127.0.0.1:51234",
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        request_id=_request_id(rng),
        details={"etag": f"{rng.getrandbits(80):020x}", "config_hash": _hash(rng)},
        message="the window of maintenance",
    )
