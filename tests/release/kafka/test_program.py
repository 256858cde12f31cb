"""`souverix-export` reports its health truthfully, recovers from outages, and stops when it is told to."""

import random
from collections.abc import Iterator
from dataclasses import replace

import pytest
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewPartitions

from souverix.v1.node_pb2 import CreateNodeRequest, NodeSpec
from tests.release.kafka.exporters import RECOVERY_TIMEOUT_S, Exporters, grant_auditor_role
from tests.release.kafka.topics import Connect, configure_topic, consume, wait_for_results
from tests.support.processes.starter import ProcessStarter
from tools.lab.federation import LocalFederation
from tools.lab.kafka import KafkaCluster
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

DOMAIN = "global"


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
    with LocalFederation(tmp_path_factory.mktemp("federation"), [plan]) as running:
        running.start_all()
        grant_auditor_role(running, DOMAIN)
        yield running


@pytest.fixture
def exporters(
    federation: LocalFederation, cluster: KafkaCluster, prefix: str, start_process: ProcessStarter
) -> Exporters:
    return Exporters(federation, cluster, prefix, start_process)


def create_node(exporters: Exporters, node: str, **labels: str) -> None:
    with exporters.federation.client(DOMAIN) as client:
        client.call(CreateNodeRequest(domain=DOMAIN, node_id=node, spec=NodeSpec(labels=labels)))


def wait_for_record(exporters: Exporters, node: str, event_type: bytes) -> None:
    def check() -> None:
        records = consume(exporters.cluster, f"{exporters.prefix}.nodes")
        events = [dict(record.headers()) for record in records]
        types = {event["ce_subject"].decode(): event["ce_type"] for event in events}
        assert types.get(f"nodes/{node}") == event_type

    eventually(check, RECOVERY_TIMEOUT_S)


async def test_check_writes_nothing_and_reports_a_wrong_cleanup_policy(
    exporters: Exporters, connect: Connect, admin: AdminClient, prefix: str
) -> None:
    check = exporters.start(DOMAIN, verb="check").process
    assert check.wait_for_exit(within_s=DEADLINE_S) == 0, check.log()
    assert f"topic {prefix}.nodes: will be created" in check.log()
    assert not [topic for topic in admin.list_topics().topics if topic.startswith(prefix)]

    await connect().start_writing()
    configure_topic(admin, f"{prefix}.nodes", {"cleanup.policy": "delete"})

    check = exporters.start(DOMAIN, verb="check").process
    assert check.wait_for_exit(within_s=DEADLINE_S) == 1
    assert f"souverix-export: topic {prefix}.nodes has cleanup.policy=delete" in check.log()


def test_check_reports_added_partitions(exporters: Exporters, admin: AdminClient, prefix: str) -> None:
    exporter, topic = exporters.start(DOMAIN), f"{prefix}.nodes"
    exporter.wait_for_snapshots()
    check = exporters.start(DOMAIN, verb="check").process
    assert check.wait_for_exit(within_s=DEADLINE_S) == 0, check.log()

    wait_for_results(admin.create_partitions([NewPartitions(topic, 16)]))
    wait_until(lambda: len(admin.list_topics().topics[topic].partitions) == 16, "16 partitions")

    check = exporters.start(DOMAIN, verb="check").process
    assert check.wait_for_exit(within_s=DEADLINE_S) == 1
    assert "to 16 partitions" in check.log()


def test_idle_instance_notices_that_it_was_replaced(exporters: Exporters) -> None:
    old = exporters.start(DOMAIN)
    old.wait_for_snapshots()
    assert old.read_metric("active") == {"": 1}

    new = exporters.start(DOMAIN)
    old.process.wait_for_log("standing by", within_s=RECOVERY_TIMEOUT_S)

    create_node(exporters, "after-replacement")
    wait_for_record(exporters, "after-replacement", b"souverix.v1.Node")
    assert (old.read_metric("active"), old.read_metric("lag_seconds")) == ({"": 0}, {})
    assert new.read_metric("active") == {"": 1}


def test_record_above_a_lowered_limit_is_replaced_and_reported(
    exporters: Exporters, admin: AdminClient, prefix: str
) -> None:
    exporter = exporters.start(DOMAIN)
    exporter.wait_for_snapshots()
    configure_topic(admin, f"{prefix}.nodes", {"max.message.bytes": "4096"})

    noise = random.Random(0).randbytes
    create_node(exporters, "large", **{f"k{noise(30).hex()}": noise(30).hex() for _ in range(50)})
    create_node(exporters, "small")

    wait_for_record(exporters, "large", b"souverix.v1.OmittedRecord")
    wait_for_record(exporters, "small", b"souverix.v1.Node")
    assert "omitted nodes/large" in exporter.process.log()
    assert exporter.read_metric("omitted_records_total")["nodes"] >= 1


@pytest.mark.timeout(600)
def test_kafka_outage_raises_the_lag_and_does_not_delay_sigterm(exporters: Exporters, cluster: KafkaCluster) -> None:
    survivor = exporters.start(DOMAIN)
    committing = replace(exporters, prefix=f"{exporters.prefix}-other").start(DOMAIN)
    survivor.wait_for_snapshots()
    committing.wait_for_snapshots()

    cluster.kill(0)
    try:
        create_node(exporters, "during-outage")
        connecting = exporters.start(DOMAIN)
        wait_until(lambda: survivor.read_metric("lag_seconds")["nodes"] > 25, "the lag rises")
        connecting.process.wait_for_log("Connection refused")
        committing.terminate()
        connecting.terminate()
    finally:
        cluster.start(0)

    wait_for_record(exporters, "during-outage", b"souverix.v1.Node")
    wait_until(lambda: survivor.read_metric("lag_seconds")["nodes"] < 20, "the lag falls")
    survivor.terminate()
