"""What global says of a real agent below a region and a zone is measured, or says that it is not."""

from __future__ import annotations

import csv
import re
import shlex
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.certificates import fingerprint, parse_pem
from souverix.trust.identity import Kind
from souverix.v1 import node_pb2, supply_chain_pb2
from tests.process.ctl import Ctl
from tests.processes import free_port
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, REGION, ZONE, NODE = "global", "region-a", "edge-zone-a1", "a1-gw-1"


class Top:
    """The federation as an operator sees it at global."""

    def __init__(
        self, federation: LocalFederation, clients: Clients, link: LinkProxy, port: int
    ) -> None:
        self.federation, self.stub, self.zone_link, self._port = (
            federation,
            clients.stub,
            link,
            port,
        )
        tls = federation.certificates.leaf(ROOT, Kind.USER, "operator")
        self.ctl = Ctl(federation.address(ROOT), SOUVERIX_TLS=str(tls))

    def node(self, **fields: Any) -> Any:
        return self.stub.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{NODE}", **fields)).node

    def row(self) -> dict[str, str]:
        return next(csv.DictReader(self.ctl("get", "nodes", "-o", "csv").out.splitlines()))

    def wait_for_trust(self, score: float, *reasons: str) -> None:
        """Waits until the list finds the node by this score, and both it and the twin have these reasons."""

        def has_it() -> bool:
            request = node_pb2.ListNodesRequest(filter=f"trust = {score}", order_by="trust")
            return any(
                {each.reason for each in node.trust.reasons} >= set(reasons)
                and node.trust.reasons == self.node().trust.reasons
                for node in self.stub.ListNodes(request).nodes
            )

        wait_until(has_it, f"the score {score} with {reasons}")

    def gauged_modes(self) -> list[str]:
        with urllib.request.urlopen(
            f"http://127.0.0.1:{self._port}/metrics", timeout=DEADLINE_S
        ) as page:
            return re.findall(r'souverix_node_count.*mode="(\w+)".* 1\.0', page.read().decode())


@pytest.fixture
def top(tmp_path: Path) -> Iterator[Top]:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, ROOT, kind="region", level="regional", log="sqlite"),
        DomainPlan(ZONE, REGION, log="sqlite"),
    ]
    federation, port = (
        LocalFederation(tmp_path, plans, secured=True, admins=["user:operator"]),
        free_port(),
    )
    with LinkProxy(federation.address(REGION)) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation:
            for domain in (ROOT, REGION, ZONE):
                with federation.config_path(domain).open("a") as file:
                    file.write("\n[connectivity]\nautonomous_after_s = 1.0\n")
                    if domain == ROOT:
                        file.write(
                            f'[telemetry]\ninterval_s = 0.5\nprometheus_address = "127.0.0.1:{port}"\n'
                        )
            federation.start_all()
            with Clients(federation.address(ROOT), federation.client_tls(ROOT)) as clients:
                yield Top(federation, clients, link, port)


def test_hardware_a_cut_and_revocations_show_at_global(top: Top, tmp_path: Path) -> None:
    federation, ctl = top.federation, top.ctl
    serial = tmp_path / "host/sys/class/dmi/id/product_serial"
    serial.parent.mkdir(parents=True)
    serial.write_text("S-1")
    wait_until(
        lambda: not ctl.run("create", "node", NODE, "--domain", ZONE).code,
        "a node without hardware",
    )
    tls = federation.certificates.leaf(ZONE, Kind.NODE, NODE)
    agent = (ZONE, NODE, str(tmp_path / "host"))
    first = federation.start_agent(*agent, tls=tls, module="tests.process.agent_with_sysfs")
    ctl("set", "attestation-policy", ROOT, "--pin", "agent.program")
    top.wait_for_trust(1)
    healthy = top.node()
    assert set(healthy.connectivity.unknown) == {"last_seen_time", "quality.rtt"}
    heard_ms = healthy.actual_state.runtime.last_heartbeat_time.ToMilliseconds()
    assert 0 < heard_ms < healthy.drift.last_evaluated_time.ToMilliseconds()
    assert healthy.drift.last_sync_time == healthy.connectivity.last_sync_time
    assert top.row().items() >= {"SEEN": "linked", "HEALTH": "OK", "TRUST": "1"}.items()

    first.stop()
    serial.write_text("S 2")
    federation.start_agent(*agent, tls=tls, module="tests.process.agent_with_sysfs")
    top.wait_for_trust(0.25, "HARDWARE_DIFFERENT")
    attention = ("get", "attention", "--kind", "hardware-different")
    wait_until(lambda: NODE in ctl(*attention).out, "an item of attention")
    (accept,) = re.findall("to accept it: souverixctl (.*)", ctl("describe", "node", NODE).out)
    ctl(*shlex.split(accept))
    top.wait_for_trust(1)
    assert (
        top.node().supply_chain.hardware_check.state
        == supply_chain_pb2.HARDWARE_STATE_AS_REGISTERED
    )
    wait_until(lambda: NODE not in ctl(*attention).out, "the end of the item")

    wait_until(lambda: top.gauged_modes() == ["live"], "a live node in the metrics")
    top.zone_link.cut()
    top.wait_for_trust(0.75, "NOT_CURRENT")
    assert {"return_eta", "next_sync_time"} < set(top.node().connectivity.unknown)
    assert top.row().items() >= {"SEEN": "?", "HEALTH": "was OK"}.items()
    wait_until(lambda: top.gauged_modes() == ["unknown"], "an unknown node in the metrics")
    top.zone_link.heal()
    top.wait_for_trust(1)

    leaf, authority, *_ = parse_pem((tls / "identity.pem").read_bytes())
    revoke = ("pki", "revoke", "--reason", "stolen", "--domain")
    ctl(*revoke, ZONE, "--serial", f"{leaf.serial_number:x}")
    top.wait_for_trust(0, "CERTIFICATE_REVOKED")
    ctl(*revoke, REGION, "--fingerprint", fingerprint(authority))
    top.wait_for_trust(0, "AUTHORITY_REVOKED")
    for then, score in ((healthy, 1), (top.node(), 0)):
        assert top.node(as_of_time=then.drift.last_evaluated_time).trust.trust_score == score
