"""Exports from a real controller: webhooks and audit entries across a failover."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from souverix.v1 import lifecycle_pb2, node_pb2
from tests.support.fakes.receivers import SECRET_LINE, SyslogReceiver, WebhookReceiver
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

DOMAIN = "global"
QUARANTINE = lifecycle_pb2.LIFECYCLE_TRANSITION_QUARANTINE


@dataclass(frozen=True)
class OutboundHarness:
    """A controller with two replicas, and its receivers."""

    federation: LocalFederation
    hook: WebhookReceiver
    siem: SyslogReceiver

    def quarantine(self, node: str) -> None:
        """Creates a node with a problem."""
        leader = self.federation.wait_for_leader(DOMAIN)
        with self.federation.clients(DOMAIN, leader) as clients:
            create = node_pb2.CreateNodeRequest(node_id=node, domain=DOMAIN)
            clients.stub.CreateNode(create, timeout=DEADLINE_S, metadata=PRINCIPAL)
            transit = node_pb2.TransitionNodeRequest(
                name=f"nodes/{node}", transition=QUARANTINE, reason="seal broken", exit_condition="new seal"
            )
            clients.stub.TransitionNode(transit, timeout=DEADLINE_S, metadata=PRINCIPAL)

    def alerted_resources(self) -> list[str]:
        """Returns the resource of each alert that announced a new attention item.

        If a leader is killed before it records the response, the next leader resends the message with the same ID.
        """
        # The receiver accepts all messages, but one that arrives just now may be in one list only.
        arrived = zip(self.hook.accepted, self.hook.bodies, strict=False)
        return list({id_: body["data"]["resource"] for (id_, _, _), body in arrived}.values())

    def audited(self) -> set[str]:
        """The resources of the writes that the SIEM knows."""
        return {entry["record"].get("resource", "") for entry in self.siem.entries()}


@pytest.fixture
def harness(tmp_path: Path, etcd_binary: Path) -> Iterator[OutboundHarness]:
    plans = [DomainPlan(DOMAIN, kind="global", level="global", replicas=2)]
    secret = tmp_path / "secret"
    secret.write_text(SECRET_LINE)
    with (
        WebhookReceiver() as hook,
        SyslogReceiver() as siem,
        LocalFederation(tmp_path / "federation", plans, lease_ttl_s=STEADY_LEASE_TTL_S) as federation,
    ):
        federation.configure(
            DOMAIN,
            f'[[webhooks]]\nname = "oncall"\nurl = "{hook.url}"\nsecret_file = "{secret}"\n'
            'delay_s = 1\nkinds = ["node-quarantined"]\n'
            f'[audit_receiver]\naddress = "{siem.address}"\ntls = false\n',
        )
        federation.start_all()
        yield OutboundHarness(federation, hook, siem)


def test_new_leader_resumes_delivery_where_the_killed_leader_stopped(harness: OutboundHarness) -> None:
    harness.quarantine("n1")
    wait_until(lambda: harness.alerted_resources() == ["nodes/n1"], "the first item")
    wait_until(lambda: "nodes/n1" in harness.audited(), "the first audit entries")
    harness.siem.go_offline()
    harness.quarantine("n2")
    wait_until(lambda: harness.alerted_resources() == ["nodes/n1", "nodes/n2"], "the second item")
    leader = harness.federation.wait_for_leader(DOMAIN)
    harness.federation.processes[f"{DOMAIN}/r{leader}"].kill()
    harness.quarantine("n3")
    harness.siem.come_online()
    wait_until(lambda: harness.alerted_resources() == ["nodes/n1", "nodes/n2", "nodes/n3"], "the third item")
    wait_until(lambda: {"nodes/n2", "nodes/n3"} <= harness.audited(), "entries of the outage")
