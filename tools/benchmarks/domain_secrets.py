"""Benchmark: what a domain's secret adds to the processor time with which a zone delivers a configuration.

`python -m tools.benchmarks.domain_secrets [NODES [PART...]]`. The configuration is in a `command`, or in a `policy`
that a command applies. The nodes answer, and report nothing, so the secret's share is larger than with real agents.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from statistics import median
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

from souverix.trust.secret_values import encrypted
from souverix.v1 import command_pb2, policy_pb2, secret_pb2
from tools.benchmarks.deployment import cpu_s, deployed
from tools.benchmarks.linked_zone import LinkedZone
from tools.benchmarks.report import run_from_command_line, single_run
from tools.benchmarks.swarm.driver import Swarm
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

NODES = 1_000
PARTS = ("command", "policy")

#: Deliveries with a secret, and as many without. They take turns, and their medians count.
ROUNDS = 5

LIMIT_S = 120.0

#: Seconds before each delivery, in which the controller finishes its background work.
REST_S = 2.0

DOMAIN = "global"


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the figures of the parts."""
    figures: dict[str, float] = {}
    with (
        deployed([DomainPlan(DOMAIN, kind="global", level="global")]) as deployment,
        Swarm(deployment.certificates, DOMAIN, deployment.address(DOMAIN)) as swarm,
    ):
        deployment.start_all()
        zone = LinkedZone(deployment, DOMAIN, swarm)
        zone.fill(nodes)
        deployment.call(
            DOMAIN, policy_pb2.CreatePolicyRequest(domain=DOMAIN, policy_id="base", spec={})
        )
        request = secret_pb2.RequestSecretKeyRequest(domain=DOMAIN)
        wait_until(lambda: deployment.call(DOMAIN, request).HasField("key"), "the domain's key")
        key = deployment.call(DOMAIN, request).key
        for part in parts:
            rounds = [
                (_deliver(zone, part, None), _deliver(zone, part, key)) for _ in range(ROUNDS)
            ]
            plain_s, secret_s = map(median, zip(*rounds, strict=True))
            figures |= {
                f"{part}_ratio": secret_s / plain_s,
                f"{part}_plain_cpu_s": plain_s,
                f"{part}_secret_cpu_s": secret_s,
            }
    return single_run("domain-secrets", next(iter(figures)), figures)


def _deliver(zone: LinkedZone, part: str, key: secret_pb2.SecretKey | None) -> float:
    """Delivers a new password to all nodes, and returns the controller's processor time. Raises `RuntimeError`."""
    deployment, swarm, password = zone.deployment, zone.swarm, secrets.token_hex(16)
    if key is not None:
        public_key = X25519PublicKey.from_public_bytes(key.key.public_key)
        password = encrypted(password, public_key, ("password",), key.name)
    document = {"port": 6379, "password": password}
    action = command_pb2.Action(apply_config={"document": document})
    if part == "policy":
        policy = {"name": f"domains/{DOMAIN}/policies/base", "spec": {"configuration": document}}
        deployment.call(
            DOMAIN, policy_pb2.UpdatePolicyRequest(policy=policy, update_mask={"paths": ["spec"]})
        )
        action = command_pb2.Action(apply_desired_state={})
    time.sleep(REST_S)
    controller, before = deployment.controller(DOMAIN), swarm.counters()
    before_s, answered = cpu_s(controller), before.acknowledged_results + swarm.size
    deployment.call(
        DOMAIN, command_pb2.IssueCommandRequest(targets={"domain": DOMAIN}, action=action)
    )
    is_done = swarm.wait(lambda now: now.acknowledged_results >= answered, LIMIT_S)
    used_s = cpu_s(controller) - before_s
    if not is_done or swarm.counters().secrets - before.secrets != (swarm.size if key else 0):
        raise RuntimeError(f"not every node got its configuration once: {swarm.counters()}")
    return used_s


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
