"""A zone is killed while its data is in flight to the parent."""

from pathlib import Path

from souverix.v1 import conflict_pb2, controller_pb2, node_pb2
from tools.lab.link_proxy import linked_zone
from tools.lab.waiting import DEADLINE_S, eventually, wait_until


def test_a_kill_during_catch_up_and_late_data_from_its_connection_do_no_harm(tmp_path: Path) -> None:
    with linked_zone(tmp_path, "global", "zone") as (link, federation), federation.clients("global") as root:

        def received_events() -> int:
            return sum(length for length, _ in root.streams("zone").values())

        link.cut()
        with federation.client("zone") as client:
            for batch in range(6):
                items = [node_pb2.CreateNodeRequest(node_id=f"n{batch}-{number}") for number in range(500)]
                client.call(node_pb2.BatchCreateNodesRequest(items=items))
        link.heal()
        wait_until(lambda: received_events() > 500, "the first part of the backlog")
        link.stall()
        with federation.clients("zone") as zone:
            zone.create_policy("zone", "in-flight", "v1")
        federation.processes["zone/r1"].kill()
        assert root.policy("zone", "in-flight") is None

        federation.configure("zone", f'parent.addresses = ["{federation.address("global")}"]')
        federation.start_controller("zone")
        federation.wait_for_leader("zone")
        with federation.clients("zone") as zone:
            root.wait_for_policy("zone", "in-flight", "v1")
            zone.update_policy("zone", "in-flight", "v2")
            link.heal()

            @eventually
            def _() -> None:
                assert link.connections == 0
                assert root.streams("zone") == zone.streams("zone")
                assert root.policy_version("zone", "in-flight") == "v2"

        assert received_events() >= 9000
        streams = root.stub.ListStreams(controller_pb2.ListStreamsRequest(domain="zone"), timeout=DEADLINE_S).streams
        assert not any(stream.unapplied_batches for stream in streams)
        assert not root.stub.ListConflicts(conflict_pb2.ListConflictsRequest(), timeout=DEADLINE_S).conflicts
