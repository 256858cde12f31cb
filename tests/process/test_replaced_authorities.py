"""Both authorities and the root are replaced in a running federation, by the commands of the documentation. Writes go
on, a master fails, one node is behind a relay, and one is away.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from souverix.client import Refused
from souverix.trust.files import TrustFiles, read_roots, write_authority
from souverix.trust.identity import Kind
from souverix.trust.keys import to_pem
from souverix.v1 import connectivity_pb2, node_pb2, policy_pb2
from tests.process.ctl import Ctl
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.rotation import Operator
from tools.lab.waiting import wait_until

ROOT, ZONE = "global", "edge-zone-a1"
TREE = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(ZONE, ROOT, replicas=2),
]
AWAY, RELAYED, RELAY = "n1", "n2", "relay-1"
HOLDERS = {AWAY: Kind.NODE, RELAYED: Kind.NODE, RELAY: Kind.RELAY}


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    running = LocalFederation(
        tmp_path / "federation",
        TREE,
        lease_ttl_s=STEADY_LEASE_TTL_S,
        secured=True,
        admins=["user:operator"],
        enrolling=[ROOT, ZONE],
    )
    with running:
        running.start_all()
        running.start_relay(ZONE, RELAY)
        running.start_agent(ZONE, AWAY)
        running.start_agent(ZONE, RELAYED, server=running.relay_address(RELAY))
        yield running


def are_live(operator: Operator) -> bool:
    nodes = operator.call(node_pb2.ListNodesRequest(domain=ZONE), ZONE).nodes
    modes = [node.connectivity.link.mode for node in nodes]
    return modes == [connectivity_pb2.CONNECTIVITY_MODE_LIVE] * len(HOLDERS)


@dataclass
class Writer:
    """Creates policies at the zone, each on a new connection with the certificate of the moment."""

    operator: Operator
    written: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def __enter__(self) -> Writer:
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _write(self) -> None:
        while not self._done.wait(0.2):
            name = f"load-{len(self.written)}"
            request = policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id=name, request_id=name)
            request.spec.version = "1"
            try:
                self.operator.call(request, ZONE)
            except Refused as error:
                self.failures.append(f"{name}: {error}")
                return
            self.written.append(name)


def test_root_and_authorities_are_replaced_under_load(
    federation: LocalFederation, tmp_path: Path
) -> None:
    operator, certificates = Operator(federation, ROOT), federation.certificates
    ctl = Ctl(federation.address(ROOT), SOUVERIX_TLS=str(operator.directory))
    offline, successor, passphrase = (tmp_path / name for name in ("offline", "next", "passphrase"))
    offline.mkdir()
    write_authority(offline, certificates.root.certificates, to_pem(certificates.root.key))
    passphrase.write_text("a passphrase for the new root\n")
    wait_until(lambda: are_live(operator), "all nodes live")
    federation.processes[f"agent/{AWAY}"].stop()

    def step(name: str, domain: str, *options: str, code: int = 0) -> str:
        return ctl("pki", "rotation", name, domain, *options, code=code).out

    def has_followed(domain: str) -> bool:
        """The zone's own user, by whom the lab asks for the master, follows on another machine.

        The relayed node counts as offline while its relay dials anew. It must not be skipped: it cannot recover.
        """
        Operator(federation, ZONE).follow()
        listed = operator.status(domain).stragglers.listed
        return all(each.domain != ZONE or each.principal == f"node:{AWAY}" for each in listed)

    with Writer(operator) as writer:
        step("start", ZONE)
        step("switch", ZONE)
        master = federation.wait_for_master(ZONE)
        federation.processes[f"{ZONE}/r{master}"].stop()
        wait_until(lambda: has_followed(ZONE), "all but the node that is away")
        step("finish", ZONE, "--wait-timeout", "0s", code=7)
        step("finish", ZONE, "--skip-offline")

        step("start", ROOT, "--authority", str(offline))
        step("switch", ROOT)
        step("finish", ROOT)

        init = ("--trust-domain", TRUST_DOMAIN, "--passphrase-file", str(passphrase))
        ctl("pki", "init", *init, "--out", str(successor))
        new_root = ("--new-root", str(successor), "--new-root-passphrase-file", str(passphrase))
        step("start", ROOT, "--authority", str(offline), *new_root)
        for name in ("switch", "finish"):
            wait_until(lambda: has_followed(ROOT), "all but the node that is away")
            step(name, ROOT, "--skip-offline")

        # The replica that was down for most of it takes over, and the node returns to that one.
        federation.start_controller(ZONE, master)
        federation.processes[f"{ZONE}/r{3 - master}"].stop()
        enrollment = federation.enrollment_address(ZONE, master)
        federation.start_agent(ZONE, AWAY, "--enrollment", enrollment)
        wait_until(lambda: are_live(operator), "all nodes live again")
    assert not writer.failures

    def listed_at_the_root() -> int:
        return len(
            operator.call(policy_pb2.ListPoliciesRequest(domain=ZONE, page_size=1000)).policies
        )

    wait_until(lambda: listed_at_the_root() == len(writer.written), "all writes at the root")
    assert "FINISHED" in ctl("get", "rotation", ROOT).out
    for name, kind in HOLDERS.items():
        files = TrustFiles.in_directory(certificates.leaf(ZONE, kind, name))
        wait_until(
            lambda files=files: files.read().roots == read_roots(successor / "roots.pem"),  # type: ignore[misc]
            f"only the new root at {name}",
        )
        assert not set(files.read().authorities) & set(certificates.issuer(ZONE).certificates)
