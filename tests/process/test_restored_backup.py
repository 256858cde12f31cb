"""A backup of all that a controller keeps is put back, as an operator or a snapshot of a disk does: nothing that its
peers hold is lost, nothing that it wrote since is, and both sides show the same, without anybody's help.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from souverix.v1 import audit_pb2, command_pb2, conflict_pb2, controller_pb2, node_pb2, stream_pb2
from tests.process.ctl import Ctl
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

#: How `souverixctl` ends when something is in the way.
REFUSED = 4

#: Commands end so long after they were issued, which is enough to carry them out.
LASTS_S = 15

ROOT = "global"
ZONE = "edge-zone-a1"


@pytest.fixture
def link_and_federation(tmp_path: Path) -> Iterator[tuple[LinkProxy, LocalFederation]]:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, ROOT, log="sqlite"),
    ]
    federation = LocalFederation(tmp_path / "federation", plans)
    with LinkProxy(federation.address(ROOT)) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation as running:
            running.start_all()
            yield link, running


def _stop(federation: LocalFederation, domain: str) -> None:
    federation.processes[f"{domain}/r1"].stop()


def _start(federation: LocalFederation, domain: str) -> None:
    federation.start_controller(domain)
    federation.wait_for_master(domain)
    federation.wait_for_authority(domain)


def _nodes(client: Clients) -> int:
    request = node_pb2.ListNodesRequest(domain=ZONE)
    return len(client.stub.ListNodes(request, timeout=DEADLINE_S).nodes)


def _wait_for_incarnation(client: Clients, incarnation: int) -> None:
    """Waits until a controller has found out what it forgot. It serves nobody while it reads its log anew."""

    def reached() -> bool:
        request = controller_pb2.GetStatusRequest()
        try:
            status = client.stub.GetStatus(request, timeout=DEADLINE_S)
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
                return False
            raise
        return status.incarnation == incarnation and bool(status.leader)

    wait_until(reached, f"incarnation {incarnation} at {client.address}")


def _assert_same_on_both_sides(
    root: Clients, zone: Clients, domain: str, carry: Callable[[], object] = lambda: None
) -> None:
    """All that both hold of a domain is the same, event for event.

    Without a link, `carry` brings over what a controller wrote in the meantime.
    """

    def held(client: Clients) -> list[tuple[object, ...]]:
        request = controller_pb2.ListStreamsRequest(domain=domain)
        streams = client.stub.ListStreams(request, timeout=DEADLINE_S).streams
        return sorted(
            (str(s.stream), s.received, s.chain_hash)
            for s in streams
            if s.stream.lane != stream_pb2.LANE_AUDIT
        )

    def agree() -> bool:
        carry()
        return held(root) == held(zone)

    wait_until(agree, f"equal streams of {domain} on both sides")
    request = audit_pb2.VerifyAuditRequest(all_lanes=True)
    for client in (root, zone):
        steps = list(client.stub.VerifyAudit(request, timeout=DEADLINE_S))
        assert steps[-1].summary.faulty_streams == 0


@pytest.mark.parametrize("restored", [ZONE, ROOT])
def test_what_peers_hold_comes_back_and_what_was_written_since_stays(
    link_and_federation: tuple[LinkProxy, LocalFederation], tmp_path: Path, restored: str
) -> None:
    link, federation = link_and_federation
    data_dir, backup = federation.data_dir(restored), tmp_path / "backup"
    with Clients(federation.address(ROOT)) as root, Clients(federation.address(ZONE)) as zone:
        writer, other = (zone, root) if restored == ZONE else (root, zone)
        writer.create_policy(restored, "before", "v1")
        other.wait_for_policy(restored, "before", "v1")
        _stop(federation, restored)
        shutil.copytree(data_dir, backup)
        _start(federation, restored)
        for number in range(20):
            writer.create_policy(restored, f"forgotten-{number}", "v1")
        writer.update_policy(restored, "before", "v2")
        other.wait_for_policy(restored, "before", "v2")
        _stop(federation, restored)
        shutil.rmtree(data_dir)
        shutil.copytree(backup, data_dir)
        link.cut()
        _start(federation, restored)
        assert writer.policy_version(restored, "before") == "v1"
        writer.create_policy(restored, "since", "v1")
        writer.update_policy(restored, "before", "v3")
        link.heal()
        # One ends when it is known that the log was set back, the next when its own version was given up.
        _wait_for_incarnation(writer, 3)
        for number in range(20):
            writer.wait_for_policy(restored, f"forgotten-{number}", "v1")
        other.wait_for_policy(restored, "since", "v1")
        for client in (writer, other):
            client.wait_for_policy(restored, "before", "v3")
        _assert_same_on_both_sides(root, zone, restored)
        writer.create_policy(restored, "after", "v1")
        other.wait_for_policy(restored, "after", "v1")
        request = conflict_pb2.ListConflictsRequest(states=[conflict_pb2.CONFLICT_STATE_OPEN])
        [conflict] = writer.stub.ListConflicts(request, timeout=DEADLINE_S).conflicts
        versions = {each.value["version"] for each in conflict.values}
        assert versions == {"v2", "v3"}
        recorded = audit_pb2.ListAuditEntriesRequest(domain=restored, page_size=200)
        entries = writer.stub.ListAuditEntries(recorded, timeout=DEADLINE_S).entries
        assert "log.set_back" in {entry.record.action for entry in entries}


def test_a_controller_that_begins_with_nothing_gets_back_all_that_it_wrote(
    link_and_federation: tuple[LinkProxy, LocalFederation],
) -> None:
    _, federation = link_and_federation
    with Clients(federation.address(ROOT)) as root, Clients(federation.address(ZONE)) as zone:
        zone.create_policy(ZONE, "p", "v1")
        root.wait_for_policy(ZONE, "p", "v1")
        _stop(federation, ZONE)
        shutil.rmtree(federation.data_dir(ZONE))
        federation.start_controller(ZONE)
        _wait_for_incarnation(zone, 2)
        zone.wait_for_policy(ZONE, "p", "v1")
        zone.update_policy(ZONE, "p", "v2")
        root.wait_for_policy(ZONE, "p", "v2")
        _assert_same_on_both_sides(root, zone, ZONE)


def test_commands_that_ended_keep_their_outcome_where_a_controller_begins_with_nothing(
    link_and_federation: tuple[LinkProxy, LocalFederation],
) -> None:
    _, federation = link_and_federation
    with Clients(federation.address(ROOT)) as root, Clients(federation.address(ZONE)) as zone:
        agent = federation.start_agent(ZONE, "n1")
        wait_until(lambda: _nodes(root), "the node at the root")
        issue = command_pb2.IssueCommandRequest(
            targets=command_pb2.Targets(nodes=["n1"]),
            action=command_pb2.Action(ping=command_pb2.Ping()),
        )
        issue.ttl.FromSeconds(LASTS_S)
        names = [root.stub.IssueCommand(issue, timeout=DEADLINE_S).command.name for _ in "123"]
        end_s = time.monotonic() + LASTS_S

        def outcomes(client: Clients) -> set[tuple[int, str]]:
            return {(d.state, d.reason) for name in names for d in client.deliveries(name)}

        succeeded = {(command_pb2.DELIVERY_STATE_SUCCEEDED, "")}
        wait_until(lambda: outcomes(root) == succeeded, "the outcome of the commands")
        agent.stop()
        _stop(federation, ZONE)
        shutil.rmtree(federation.data_dir(ZONE))
        wait_until(lambda: time.monotonic() > end_s, "their end")
        federation.start_controller(ZONE)
        _wait_for_incarnation(zone, 2)
        zone.create_policy(ZONE, "after", "v1")
        root.wait_for_policy(ZONE, "after", "v1")
        _assert_same_on_both_sides(root, zone, ZONE)
        # Once a later command has expired, the zone has looked at the ends of all.
        issue.ttl.FromSeconds(1)
        later = zone.stub.IssueCommand(issue, timeout=DEADLINE_S).command.name

        def has_expired() -> bool:
            [delivery] = zone.deliveries(later)
            return bool(delivery.state == command_pb2.DELIVERY_STATE_EXPIRED)

        wait_until(has_expired, "the end of a later command")
        assert outcomes(root) == outcomes(zone) == succeeded


def test_an_island_is_repaired_by_the_files_that_are_carried_anyway(tmp_path: Path) -> None:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, ROOT, kind="air-gap-island", log="sqlite", air_gapped=True),
    ]
    federation, backup = LocalFederation(tmp_path / "federation", plans), tmp_path / "backup"
    carried = iter(range(100))

    def carry(source: Ctl, to: Ctl, *options: str, refused: bool = False) -> str:
        """Carries a file over; returns what the import complained of."""
        audience = ZONE if to is zone_ctl else ROOT
        directory = tmp_path / f"stick-{next(carried)}"
        source("bundle", "export", "--to", f"{audience}-control", "--out", str(directory), *options)
        files = [str(path) for path in sorted(directory.iterdir())]
        return to("bundle", "import", *files, code=REFUSED if refused else 0).err

    with (
        federation,
        Clients(federation.address(ROOT)) as root,
        Clients(federation.address(ZONE)) as zone,
    ):
        root_ctl, zone_ctl = Ctl(federation.server(ROOT)), Ctl(federation.server(ZONE))
        federation.start_processes()
        for domain in (ROOT, ZONE):
            federation.wait_for_master(domain)
        federation.wait_for_child(ZONE)
        carry(root_ctl, zone_ctl)
        federation.wait_for_authority(ZONE)
        zone.create_policy(ZONE, "p", "v1")
        carry(zone_ctl, root_ctl)
        _stop(federation, ZONE)
        shutil.copytree(federation.data_dir(ZONE), backup)
        _start(federation, ZONE)
        zone.create_policy(ZONE, "forgotten", "v1")
        carry(zone_ctl, root_ctl)
        _stop(federation, ZONE)
        shutil.rmtree(federation.data_dir(ZONE))
        shutil.copytree(backup, federation.data_dir(ZONE))
        _start(federation, ZONE)
        zone.create_policy(ZONE, "since", "v1")
        assert "LOG_SET_BACK" in carry(root_ctl, zone_ctl, refused=True)
        _wait_for_incarnation(zone, 2)
        assert "LOG_SET_BACK" in carry(root_ctl, zone_ctl, "--full", refused=True)
        _wait_for_incarnation(zone, 3)
        carry(root_ctl, zone_ctl, "--full")
        assert zone.policy_version(ZONE, "forgotten") == "v1"
        carry(zone_ctl, root_ctl)
        assert root.policy_version(ZONE, "since") == "v1"
        _assert_same_on_both_sides(root, zone, ZONE, lambda: carry(zone_ctl, root_ctl))
