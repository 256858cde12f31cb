"""An auditor reads the complete audit history of its own domains, and of no others."""

from collections import defaultdict

import grpc
import pytest

from souverix.v1 import audit_pb2
from tests.fleet.fleet import ROOT, Fleet
from tests.fleet.replication import get_incarnation
from tests.fleet.snapshots import read_snapshot
from tools.lab.stubs import Stub


def read_history(api: Stub) -> set[tuple[str, str]]:
    """Checks that the watch sends every listed entry in stream order. Returns the domains and incarnations."""
    entries = read_snapshot(api.WatchAuditEntries(audit_pb2.WatchAuditEntriesRequest(from_oldest=True)))
    listed = api.ListAuditEntries(audit_pb2.ListAuditEntriesRequest(page_size=1000)).entries
    assert sorted(entries, key=str) == sorted(listed, key=str)
    streams = defaultdict(list)
    for entry in entries:
        streams[entry.domain, entry.controller, entry.incarnation].append(entry.sequence)
    for sequences in streams.values():
        assert sequences == list(range(1, len(sequences) + 1))
    return {(domain, writer_incarnation) for domain, _, writer_incarnation in streams}


@pytest.mark.smoke("Security")
def test_zone_auditor_sees_only_that_zone(fleet: Fleet) -> None:
    for domain in ("zone", "other"):
        fleet.add_controller(domain).ctl(f"create policy {domain}/sip --config app:port=1 --yes")
    user = fleet.add_user("ada", "auditor", "zone")
    api = Stub(fleet.root.channel(user))

    assert read_history(api) == {("zone", "1")}
    verdicts = [step.stream for step in api.VerifyAudit(audit_pb2.VerifyAuditRequest()) if step.HasField("stream")]
    assert {verdict.stream.domain for verdict in verdicts} == {"zone"}
    assert "other" not in fleet.root.ctl("get policies", user=user).out
    for domain in (ROOT, "other"):
        with pytest.raises(grpc.RpcError) as denial:
            read_snapshot(api.WatchAuditEntries(audit_pb2.WatchAuditEntriesRequest(domain=domain)))
        assert denial.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_history_is_complete_after_a_move_a_retirement_a_restart_and_a_restore(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("region", level="regional")
    fleet.add_controller("zone").ctl("create policy zone/sip --config app:port=1 --yes")
    user = fleet.add_user("ada", "auditor", "region")
    root.ctl("federation move zone --new-parent region --as moved")
    root.ctl("federation retire moved --reason closed --force --yes")
    fleet.advance(seconds=5)
    root.restart()
    assert {domain for domain, _ in read_history(Stub(root.channel(user)))} == {"region", "moved"}

    root.restore(root.back_up())
    fleet.advance(seconds=30)
    assert read_history(root.api) >= {(ROOT, "1"), (ROOT, get_incarnation(root)), ("zone", "1")}
