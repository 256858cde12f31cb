"""Two regions are exported to three brokers under writes, while an exporter, a broker and a leader are killed."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import reduce
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import descriptor_pool, message_factory

from souverix.client import Client
from souverix.protojson import parse_message_text
from souverix.v1 import audit_pb2, conflict_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.process.ctl import Ctl
from tests.release.kafka.exporters import RECOVERY_TIMEOUT_S, Exporters, grant_auditor_role
from tests.release.kafka.topics import consume
from tests.support.processes.starter import ProcessStarter
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.federation import LocalFederation
from tools.lab.kafka import KafkaCluster
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, wait_until

ROOT = "global"
REGIONS = EAST, WEST = "east", "west"
AGENTS = 3

#: The fields that change with the time of a read, by topic.
READ_TIME_FIELDS = {
    "nodes": [
        "as_of_time",
        "actual_state.runtime.last_heartbeat_time",
        "actual_state.runtime.uptime",
        "connectivity.last_seen_time",
        "connectivity.last_sync_time",
        "connectivity.quality",
        "connectivity.sync_debt",
        "connectivity.unknown",
        "drift.last_evaluated_time",
        "drift.last_sync_time",
        "drift.stale_by",
    ]
}


@pytest.fixture
def three_brokers(tmp_path: Path) -> Iterator[KafkaCluster]:
    with KafkaCluster(tmp_path / "kafka", size=3) as running:
        yield running


@pytest.fixture
def federation(tmp_path: Path, etcd_binary: Path) -> Iterator[LocalFederation]:
    root = DomainPlan(ROOT, kind="global", level="global", log="sqlite")
    east = DomainPlan(EAST, ROOT, "region", "regional", replicas=2)
    west = DomainPlan(WEST, ROOT, "region", "regional", log="sqlite")
    with LocalFederation(tmp_path, [root, east, west], lease_ttl_s=10) as running:
        running.start_all()
        for region in REGIONS:
            grant_auditor_role(running, region)
        yield running


def write_round(client: Client, region: str, number: int) -> None:
    """Creates a node and a policy, and either updates or deletes those of the previous round."""
    current, previous = f"{region}-load{number}", f"{region}-load{number - 1}"
    client.call(node_pb2.CreateNodeRequest(domain=region, node_id=current))
    client.call(policy_pb2.CreatePolicyRequest(domain=region, policy_id=current, spec={"tags": [current]}))
    if number % 4:
        client.call(node_pb2.DeleteNodeRequest(name=f"nodes/{previous}"))
        client.call(policy_pb2.DeletePolicyRequest(name=f"domains/{region}/policies/{previous}"))
    elif number:
        node = node_pb2.Node(name=f"nodes/{previous}", spec={"tags": ["kept"]})
        client.call(node_pb2.UpdateNodeRequest(node=node, update_mask={"paths": ["spec.tags"]}))


@contextmanager
def write_continuously(federation: LocalFederation) -> Iterator[Callable[[], None]]:
    """Writes to both regions in the background. Yields a function that waits for five more rounds in each."""
    stop, rounds = threading.Event(), dict.fromkeys(REGIONS, 0)

    def write(region: str) -> None:
        with federation.client(region) as client:
            while not stop.wait(0.5):
                write_round(client, region, rounds[region])
                rounds[region] += 1

    def wait_for_writes() -> None:
        before = rounds.copy()

        def have_advanced() -> bool:
            for writer in writers:
                if writer.done():
                    writer.result()
            return all(rounds[region] >= before[region] + 5 for region in REGIONS)

        wait_until(have_advanced, "more writes", RECOVERY_TIMEOUT_S)

    with ThreadPoolExecutor() as threads:
        writers = [threads.submit(write, region) for region in REGIONS]
        try:
            yield wait_for_writes
        finally:
            stop.set()
    for writer in writers:
        writer.result()


def create_conflict(federation: LocalFederation) -> None:
    """Changes one policy at the west and at the root, each time while the other controller is down."""
    policy = f"{WEST}/contested"
    Ctl.at(federation, WEST)("create", "policy", policy, "--node-tag=none", "--config=app:writer=none")
    master = federation.plan(ROOT).controller
    with federation.client(ROOT) as root, federation.client(WEST) as west:
        root.call(domain_pb2.TransferAuthorityRequest(domain=WEST, to_controller=master, reason="test"))

        @eventually
        def _() -> None:
            for client in (root, west):
                domain = client.call(domain_pb2.GetDomainRequest(name=f"domains/{WEST}")).domain
                assert domain.authority.record.master_of_record == master

    federation.processes[f"{ROOT}/r1"].stop()
    Ctl.at(federation, WEST)("set", "policy", policy, "--config=app:writer=west", "--yes")
    federation.processes[f"{WEST}/r1"].stop()
    federation.start_controller(ROOT)
    federation.wait_for_leader(ROOT)
    Ctl.at(federation, ROOT)("set", "policy", policy, "--config=app:writer=root", "--yes")
    federation.start_controller(WEST)


def read_topic(cluster: KafkaCluster, topic: str) -> Iterator[tuple[str, Any]]:
    """Yields each committed record's key and message. The message of a tombstone is None."""
    for record in consume(cluster, f"souverix.{topic}"):
        headers, message = dict(record.headers()), None
        if record.value() is not None:
            descriptor = descriptor_pool.Default().FindMessageTypeByName(headers["ce_type"].decode())
            message = message_factory.GetMessageClass(descriptor)()
            if headers["content-type"] == b"application/json":
                parse_message_text(record.value(), message)
            else:
                message.ParseFromString(record.value())
        yield record.key().decode(), message


def list_regions(federation: LocalFederation, request: Any, field: str) -> Iterator[tuple[str, Any]]:
    """Yields each item that a region's API lists, after the prefix of that region's keys."""
    for region in REGIONS:
        request.domain, request.include_subtree = region, True
        with federation.client(region) as client:
            for item in getattr(client.fetch_all(request), field):
                yield f"{TRUST_DOMAIN}/{region}", item


def check_state_topic(exporters: Exporters, topic: str, request: Any) -> dict[str, Any]:
    """Asserts that a topic's latest records are what the API lists, and returns them by key, including tombstones."""
    items = list_regions(exporters.federation, request, topic)
    listed = {f"{source}/{item.name}": item for source, item in items}
    exported = dict(read_topic(exporters.cluster, topic))
    assert listed, f"the test has created no {topic}"
    assert {key for key, item in exported.items() if item is not None} == listed.keys()
    for key, item in listed.items():
        for path in READ_TIME_FIELDS.get(topic, ()):
            *parents, field = path.split(".")
            for message in (item, exported[key]):
                reduce(getattr, parents, message).ClearField(field)
        assert str(exported[key]) == str(item), key
    return exported


def check_audit_topic(exporters: Exporters) -> None:
    """Asserts that the topic contains each audit entry once, in its stream's order, and nothing else."""
    entries = list_regions(exporters.federation, audit_pb2.ListAuditEntriesRequest(), "entries")
    listed = [
        (f"{source}/audit/{entry.domain}/{entry.controller}/{entry.incarnation}", entry) for source, entry in entries
    ]
    assert len(listed) > 100
    listed.sort(key=lambda record: (record[0], record[1].sequence))
    assert sorted(read_topic(exporters.cluster, "audit"), key=lambda record: record[0]) == listed


@pytest.mark.timeout(900)
def test_topics_match_the_api_after_crashes(
    three_brokers: KafkaCluster, federation: LocalFederation, start_process: ProcessStarter
) -> None:
    agents = [f"{EAST}-n{number + 1}" for number in range(AGENTS)]
    federation.create_nodes(EAST, agents, node_pb2.NodeSpec(tags=["live"]))
    federation.create_nodes(EAST, ["mover"], node_pb2.NodeSpec())
    federation.start_simulated_agents(EAST, AGENTS)
    exporters = Exporters(federation, three_brokers, "souverix", start_process)
    east, west = exporters.start(EAST), exporters.start(WEST, "json")
    east.wait_for_snapshots()
    west.wait_for_snapshots()

    with write_continuously(federation) as wait_for_writes:
        wait_for_writes()
        # Transactions stay open until the broker's partitions have new leaders, so the exporter dies during one.
        three_brokers.kill(0)
        wait_for_writes()
        east.process.kill()
        with federation.client(ROOT) as root:
            root.call(node_pb2.MoveNodeRequest(name="nodes/mover", domain=WEST))
        wait_for_writes()
        east = exporters.start(EAST)
        wait_until(lambda: east.read_metric("records_total"), "a commit", RECOVERY_TIMEOUT_S)

        Ctl.at(federation, EAST)(
            "create", "policy", f"{EAST}/app", "--node-tag=live", "--config=app:port=5060", "--soak-time=1s", "--yes"
        )
        federation.processes[f"{EAST}/r{federation.wait_for_leader(EAST)}"].kill()
        wait_for_writes()
    create_conflict(federation)

    def check_topics() -> None:
        check_state_topic(exporters, "conflicts", conflict_pb2.ListConflictsRequest())
        check_state_topic(exporters, "policies", policy_pb2.ListPoliciesRequest())
        check_state_topic(exporters, "rollouts", rollout_pb2.ListRolloutsRequest())
        check_audit_topic(exporters)
        nodes = check_state_topic(exporters, "nodes", node_pb2.ListNodesRequest(view="NODE_VIEW_FULL"))
        assert nodes[f"{TRUST_DOMAIN}/{EAST}/nodes/mover"] is None
        assert nodes.get(f"{TRUST_DOMAIN}/{WEST}/nodes/mover") is not None
        assert any(node and node.actual_state.components for node in nodes.values())

    eventually(check_topics, RECOVERY_TIMEOUT_S)
    # A restart of the export would also restart a snapshot.
    assert "failed to describe topic" not in west.process.log()
    for exporter in (east, west):
        exporter.terminate()


@pytest.mark.timeout(600)
def test_the_root_withdraws_the_records_of_a_retired_region(
    cluster: KafkaCluster, prefix: str, federation: LocalFederation, start_process: ProcessStarter
) -> None:
    grant_auditor_role(federation, ROOT)
    for region in REGIONS:
        federation.create_nodes(region, [f"{region}-n1"], node_pb2.NodeSpec())
    exporters = Exporters(federation, cluster, prefix, start_process)
    root, west = exporters.start(ROOT), exporters.start(WEST)

    def check_sources(*expected: str) -> None:
        latest = {record.key().decode(): record.value() for record in consume(cluster, f"{prefix}.nodes")}
        sources = [key.split("/")[1] for key, value in latest.items() if value and key.endswith(f"/{WEST}-n1")]
        assert sorted(sources) == list(expected)

    for exporter in (root, west):
        exporter.wait_for_snapshots()
    eventually(lambda: check_sources(ROOT, WEST), RECOVERY_TIMEOUT_S)

    Ctl.at(federation, ROOT)("federation", "retire", WEST, "--reason=closed", "--force", "--yes")

    eventually(check_sources, RECOVERY_TIMEOUT_S)
    wait_until(lambda: "is retired, so it is not exported" in west.process.log(), "the fencing", RECOVERY_TIMEOUT_S)
    check_sources()
    for exporter in (root, west):
        exporter.terminate()
