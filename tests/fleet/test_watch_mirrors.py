"""A client that applies a watch ends up with what the list returns, whether it stays connected or resumes."""

from collections.abc import Iterator
from typing import Any

import grpc

from controller.rpc.watches import BOOKMARK_INTERVAL_S
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.v1 import conflict_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import open_conflicts
from tools.lab.stubs import Stub

REQUESTS: dict[str, tuple[Any, Any]] = {
    "Nodes": (node_pb2.WatchNodesRequest(), node_pb2.ListNodesRequest(view=node_pb2.NODE_VIEW_FULL)),
    "Policies": (policy_pb2.WatchPoliciesRequest(), policy_pb2.ListPoliciesRequest()),
    "Rollouts": (rollout_pb2.WatchRolloutsRequest(), rollout_pb2.ListRolloutsRequest()),
    "Conflicts": (conflict_pb2.WatchConflictsRequest(include_resolved=True), conflict_pb2.ListConflictsRequest()),
}


def clear_read_time_fields(resource: Any) -> Any:
    if isinstance(resource, rollout_pb2.Rollout):
        resource.ClearField("unreachable_since_time")
    elif isinstance(resource, node_pb2.Node):
        if resource.HasField("last_known_time"):
            resource.last_known_time.Clear()  # The label must match, but its time can advance.
        for message, fields in (
            (resource, "as_of_time connectivity"),
            (resource.actual_state.runtime, "last_heartbeat_time uptime"),
            (resource.drift, "last_evaluated_time last_sync_time stale_by"),
        ):
            for field in fields.split():
                message.ClearField(field)
    return resource


class Mirror:
    """A client's copy of one kind of resource."""

    def __init__(self, api: Stub, kind: str, **scope: Any) -> None:
        self._api, self._kind = api, kind
        self._watch, self._list = (type(request)(**scope) for request in REQUESTS[kind])
        self._watch.MergeFrom(REQUESTS[kind][0])
        self._list.MergeFrom(REQUESTS[kind][1])
        self._stream: Any = None
        self.resources: dict[str, Any] = {}
        self.restart_count = 0

    def catch_up(self, time_ms: int) -> None:
        """Applies the watch until a bookmark says that it is complete as of a Unix time."""
        self._stream = self._stream or getattr(self._api, f"Watch{self._kind}")(self._watch)
        try:
            for reply in self._stream:
                self._watch.resume_token = reply.resume_token
                if reply.deleted:
                    self.resources.pop(reply.deleted, None)
                elif not reply.bookmark:
                    self.resources[reply.changed.name] = clear_read_time_fields(reply.changed)
                elif reply.as_of_time.ToMilliseconds() >= time_ms:
                    return
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.OUT_OF_RANGE:
                self._watch.resume_token, self.resources = "", {}
                self.restart_count += 1
            elif error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
        self.disconnect()
        self.catch_up(time_ms)

    def disconnect(self) -> None:
        self._stream.cancel()
        self._stream = None

    def assert_matches_list(self, step: str) -> None:
        listed = getattr(getattr(self._api, f"List{self._kind}")(self._list), self._kind.lower())
        expected = {resource.name: clear_read_time_fields(resource) for resource in listed}
        context = f"{self._kind} in {self._list.domain} after: {step}"
        assert self.resources.keys() == expected.keys(), context
        for name, resource in expected.items():
            assert self.resources[name] == resource, context


def change_fleet(fleet: Fleet, zone: Controller) -> Iterator[str]:
    """Makes one kind of change at a time, and yields its description."""
    root = fleet.root
    yield "start"
    for command in (
        "create policy global/base --config app:port=1 --yes",
        "create policy zone/sip --config app:expires=1 --max-unavailable 1 --yes",
        "create job zone/restart --action restart --yes",
        "set placement spare --domain zone",
        "set placement spare --domain global",
        "delete node spare",
        "delete job zone/restart",
        f"federation transfer-authority zone --reason drill --wait --to {root.id}",
    ):
        root.ctl(command)
        yield command
    fleet.partition(zone)
    fleet.advance(seconds=20)
    root.ctl("label node n1 site=north")
    zone.ctl("label node n1 site=south")
    zone.ctl("create node autonomous")
    yield "partition"
    fleet.heal(zone)
    fleet.advance(seconds=90)
    [conflict] = open_conflicts(root)
    yield "conflict and confirmation"
    root.api.RestoreConflictValue(conflict_pb2.RestoreConflictValueRequest(name=conflict.name, controller=root.id))
    yield "resolution"
    for command in (
        "delete policy zone/sip --yes",
        "set domain zone --requires-approval",
        "set policy global/base --config app:port=2 --yes",
    ):
        root.ctl(command)
        yield command


def check_mirrors(fleet: Fleet, steps: Iterator[str], scopes: list[tuple[Stub, str, bool]]) -> None:
    """Checks a connected and a resuming mirror of each kind and (API, domain, include_subtree) after every step."""
    connected, resuming = (
        [
            Mirror(api, kind, domain=domain, include_subtree=subtree)
            for api, domain, subtree in scopes
            for kind in REQUESTS
        ]
        for _ in range(2)
    )
    for step in steps:
        fleet.advance(seconds=5)
        time_ms = wall_clock_ms()
        fleet.advance(seconds=BOOKMARK_INTERVAL_S + 1)
        for mirror in (*resuming, *connected):
            mirror.catch_up(time_ms)
            mirror.assert_matches_list(step)
            if mirror in resuming:
                mirror.disconnect()
    for mirror in connected:
        mirror.disconnect()


def test_mirrors_match_lists(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("n1", zone).stop()
    root.ctl("create node spare")
    zone_user = Stub(zone.channel(fleet.add_user("zoe", "viewer", "zone")))
    fleet.advance(seconds=5)

    check_mirrors(fleet, change_fleet(fleet, zone), [(root.api, "global", True), (zone_user, "zone", False)])


def test_mirrors_follow_a_zone_to_another_region(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone", fleet.add_controller("region-a", level="regional"))
    fleet.add_controller("region-b", level="regional")

    def move_zone() -> Iterator[str]:
        zone.ctl("create node n1")
        zone.ctl("create policy zone/sip --config app:port=1 --yes")
        yield "start"
        fleet.root.ctl("federation move zone --new-parent region-b --as zone-b")
        yield "move"

    check_mirrors(fleet, move_zone(), [(fleet.root.api, region, True) for region in ("region-a", "region-b")])


def test_mirrors_follow_the_deletion_of_a_domain(fleet: Fleet) -> None:
    root = fleet.root

    def delete_site() -> Iterator[str]:
        root.ctl("create domain site --parent global --kind cluster")
        root.ctl("create node n1 --domain site")
        root.ctl("create policy site/sip --config app:port=1 --max-unavailable 1 --yes")
        root.ctl("create job site/restart --action restart --yes")
        yield "start"
        root.ctl("delete node n1")
        root.ctl("delete domain site")
        yield "deletion"

    check_mirrors(fleet, delete_site(), [(root.api, "global", True)])


def test_mirrors_omit_a_node_whose_domain_was_deleted_concurrently(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")

    def delete_site() -> Iterator[str]:
        zone.ctl("create domain site --parent zone --kind cluster")
        yield "start"
        fleet.partition(zone)
        fleet.advance(seconds=20)
        root.ctl("create node n1 --domain site")
        zone.ctl("delete domain site")
        yield "partition"
        fleet.heal(zone)
        fleet.advance(seconds=90)
        yield "deletion"

    check_mirrors(fleet, delete_site(), [(root.api, "global", True)])


def assert_mirrored(fleet: Fleet, mirror: Mirror, *names: str) -> None:
    """Asserts that a mirror soon contains exactly the named resources."""
    fleet.advance(seconds=5)
    mirror.catch_up(wall_clock_ms())
    assert set(mirror.resources) == set(names)


def test_policy_mirror_follows_inheritance_through_node_tags(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create domain site --parent global --kind cluster")
    root.ctl("create policy global/lab --node-tag lab --config app:port=1 --yes")
    api = Stub(root.channel(fleet.add_user("zoe", "viewer", "site")))
    connected, resuming = (Mirror(api, "Policies", domain="global") for _ in range(2))
    assert_mirrored(fleet, connected)
    assert_mirrored(fleet, resuming)
    resuming.disconnect()

    root.ctl("create node n1 --domain site --tag lab")
    resuming.catch_up(wall_clock_ms())
    for mirror in (connected, resuming):
        assert_mirrored(fleet, mirror, "domains/global/policies/lab")

    resuming.disconnect()
    assert_mirrored(fleet, resuming, "domains/global/policies/lab")
    assert resuming.restart_count == 0
    resuming.disconnect()

    root.ctl("delete node n1")
    for mirror in (connected, resuming):
        assert_mirrored(fleet, mirror)
        mirror.disconnect()


def test_node_mirror_follows_a_trust_score_that_changes_without_a_node_write(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("set attestation-policy global --pin agent.program")
    root.ctl("create node n1")
    fleet.add_node("n1", root)
    fleet.advance(seconds=10)
    mirror = Mirror(root.api, "Nodes", filter="trust < 1")
    assert_mirrored(fleet, mirror)

    root.ctl("set domain global --requires-hardware-keys")

    assert_mirrored(fleet, mirror, "nodes/n1")
    mirror.disconnect()
