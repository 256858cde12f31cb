"""After compaction and a crash, a controller still serves its full history to clients, auditors and new children."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.v1 import audit_pb2, controller_pb2, policy_pb2
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

TOP, CHILD = "global", "region-a"
POLICIES = 200
POLICY_BYTES = 60_000


@pytest.fixture
def federation(tmp_path: Path, etcd_binary: Path) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="embedded", log_budget_mib=1),
        DomainPlan(CHILD, parent=TOP, kind="region", level="regional", log="sqlite"),
    ]
    # After the kill, the controller waits for its own earlier lease to expire.
    with LocalFederation(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S) as running:
        running.start_controller(TOP)
        running.wait_for_leader(TOP)
        yield running


def storage(client: Clients) -> controller_pb2.LogStorage:
    request = controller_pb2.GetStatusRequest()
    held: controller_pb2.LogStorage = client.stub.GetStatus(request, timeout=DEADLINE_S).log_storage
    return held


def write(client: Clients) -> None:
    """Writes incompressible policies that fill segments."""
    for number in range(POLICIES):
        spec = policy_pb2.PolicySpec(version=f"v{number}")
        spec.components["app"].configuration.update({"filler": os.urandom(POLICY_BYTES // 2).hex()})
        client.stub.CreatePolicy(
            policy_pb2.CreatePolicyRequest(domain=TOP, policy_id=f"p{number}", spec=spec),
            timeout=DEADLINE_S,
            metadata=PRINCIPAL,
        )


def assert_whole(client: Clients) -> None:
    """Asserts that every policy exists, and that the log verifies from its first commit."""
    assert client.policy_version(TOP, "p0") == "v0"
    assert client.policy_version(TOP, f"p{POLICIES - 1}") == f"v{POLICIES - 1}"
    request = audit_pb2.VerifyAuditRequest(all_lanes=True)
    *_, last = client.stub.VerifyAudit(request, timeout=DEADLINE_S)
    assert last.summary.corrupt_streams == 0
    assert last.summary.events > 2 * POLICIES


def test_full_history_is_available_after_compaction_and_a_crash(federation: LocalFederation) -> None:
    with federation.clients(TOP) as client:
        write(client)
        wait_until(lambda: storage(client).start_offset > POLICIES / 2, "a compacted log")
    federation.processes[f"{TOP}/r1"].kill()
    federation.start_controller(TOP)
    federation.wait_for_leader(TOP)
    with federation.clients(TOP) as client:
        assert_whole(client)

        @eventually
        def _() -> None:
            held = storage(client)
            assert held.archived_offset >= held.start_offset > POLICIES / 2
            assert held.archive_bytes > POLICIES * POLICY_BYTES / 4

    federation.start_controller(CHILD)
    with federation.clients(CHILD) as late:
        federation.wait_for_authority(CHILD)
        for number in (0, POLICIES // 2, POLICIES - 1):
            late.wait_for_policy(TOP, f"p{number}", f"v{number}")
