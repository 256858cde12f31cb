"""The specs and reports of the load generator's nodes, with the fields that a real agent fills.

A node runs one component, which it has updated once, as its desired state says. A zone has few desired states. Each
node has its own keys, ids, serial numbers and times. `node.go` adds the measurements, which change with each report.
"""

import base64
import random
import secrets
import time
from datetime import UTC, datetime
from functools import cache

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.agent.v1 import nodelink_pb2
from souverix.node.agent import INSTANCE_ID_BYTES
from souverix.node.clock import US_PER_S, duration, timestamp
from souverix.node.link.link import HANDSHAKE_TIMEOUT_S
from souverix.node.storage.identity import SOURCE_BYTES
from souverix.node.version import AGENT_VERSION
from souverix.trust import certificates, keys
from souverix.trust.agent_proofs import encryption_key_message
from souverix.trust.ca import IssuingCa
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2, observation_pb2, reconnect_pb2

#: Different desired states in a zone.
DECLARATIONS = 8

_GIB = 1024**3
_MONTH_US = 30 * 86_400 * US_PER_S


def node_id(number: int) -> str:
    """Returns the id of a node."""
    return f"site-{number:05}"


def create_node_request(number: int) -> node_pb2.CreateNodeRequest:
    """Returns the request that registers a node."""
    desired = _desired_state(number % DECLARATIONS)
    return node_pb2.CreateNodeRequest(node_id=node_id(number), spec=_spec(number), desired_state=desired)


def description(number: int, authority: IssuingCa) -> dict[str, str]:
    """Returns a node in the load generator's input format (`node.go`), with a new certificate from `authority`."""
    node, key = node_id(number), keys.new_tls_key()
    leaf = authority.issue(key.public_key(), Kind.NODE, node, datetime.now(UTC))
    chain = (leaf, *authority.intermediates)
    public_key = X25519PrivateKey.generate().public_key().public_bytes_raw()
    hello = nodelink_pb2.AgentHello(
        node=node,
        agent_version=AGENT_VERSION,
        source=secrets.token_hex(SOURCE_BYTES),
        agent_instance_id=secrets.token_hex(INSTANCE_ID_BYTES),
        resumption={},
        handshake_timeout=duration(HANDSHAKE_TIMEOUT_S),
    )
    messages = {
        "Hello": hello,
        "EncryptionKey": reconnect_pb2.EncryptionKey(
            public_key=public_key,
            certificates=map(certificates.to_der, chain),
            signature=keys.sign_with_tls_key(key, encryption_key_message(node, public_key)),
        ),
        "State": actual_state(number),
        "Inventory": inventory(number),
    }
    return {
        "ID": node,
        "Source": hello.source,
        "Instance": hello.agent_instance_id,
        "Identity": as_text(keys.to_pem(key) + certificates.to_pem(chain)),
    } | {name: as_text(message.SerializeToString()) for name, message in messages.items()}


def as_text(raw: bytes) -> str:
    """Encodes bytes for Go's JSON decoder."""
    return base64.b64encode(raw).decode()


def _spec(number: int) -> node_pb2.NodeSpec:
    return node_pb2.NodeSpec(
        kind=node_pb2.NODE_KIND_EDGE,
        component_type="gateway",
        tags=["access", f"rack-{number % 40}"],
        labels={"owner": f"team-{number % 12}"},
        hardware={"manufacturer": "Example", "model": "EG-400", "serial": _serial(number)},
    )


def _serial(number: int) -> str:
    return random.Random(number).randbytes(6).hex().upper()


@cache
def _desired_state(which: int) -> node_pb2.DesiredState:
    desired = node_pb2.ComponentSpec(target_version=f"1.4.{7 + which % 2}")
    upstreams = [f"10.{which}.0.1:5060", f"10.{which}.0.2:5060"]
    desired.configuration.update({"upstreams": upstreams, "limit": 400 + 50 * which})
    return node_pb2.DesiredState(components={"gateway": desired})


def actual_state(number: int) -> node_pb2.ActualState:
    """Returns the state that a node reports, without measurements."""
    desired = _desired_state(number % DECLARATIONS).components["gateway"]
    rng = random.Random(number)
    config_hash = compute_configuration_hash(desired.configuration)
    applied_us = time.time_ns() // 1000 - rng.randrange(_MONTH_US)
    update = node_pb2.ComponentUpdate(
        version=desired.target_version,
        config_hash=config_hash,
        state=node_pb2.UPDATE_STATE_SUCCEEDED,
        start_time=timestamp(applied_us - rng.randrange(60 * US_PER_S)),
        update_time=timestamp(applied_us),
        previous_version="1.4.6",
    )
    component = node_pb2.ComponentState(
        name="gateway",
        version=desired.target_version,
        config_hash=config_hash,
        configuration=desired.configuration,
        health=node_pb2.RUNTIME_HEALTH_OK,
        updates=[update],
    )
    return node_pb2.ActualState(
        runtime={"health": node_pb2.RUNTIME_HEALTH_OK},
        last_applied_time=update.update_time,
        components=[component],
        link_quality={"loss_pct": 0},
    )


def inventory(number: int) -> observation_pb2.Inventory:
    """Returns a node's inventory. It references no blobs, because only a fleet's first node uploads a package list."""
    root = observation_pb2.Filesystem(
        mount_point="/",
        source="/dev/sda1",
        type="ext4",
        capacity_bytes=116 * _GIB,
        available_bytes=random.Random(number).randrange(20 * _GIB, 100 * _GIB),
    )
    disk = observation_pb2.Disk(device="sda", model="SSD 120", serial=_serial(-number - 1), capacity_bytes=120 * _GIB)
    return observation_pb2.Inventory(
        cpu={"model": "Atom C3558", "vendor": "GenuineIntel", "cores": 4, "logical_processors": 4},
        memory_bytes=8 * _GIB,
        disks=[disk],
        filesystems=[root],
        os={"id": "debian", "name": "Debian GNU/Linux 12 (bookworm)", "version": "12"},
        kernel="Linux 6.1.0-28-amd64",
        architecture="x86_64",
        hostname=node_id(number),
        firmware_version="2.14",
    )
