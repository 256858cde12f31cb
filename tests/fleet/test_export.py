"""The Kafka exporter mirrors what the API lists, and publishes each audit entry once, whatever fails."""

import json
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

import pytest

from controller.eventlog.errors import LogUnavailable
from controller.replica.log_freshness import LogFreshness
from souverix.export.events import EventEncoder
from souverix.export.exporter import CHECK_INTERVAL_S, TAKEOVER_AFTER_S
from souverix.export.feeds import STALLED_AFTER_S
from souverix.export.port import STATE_TOPICS, Record, Topic
from souverix.trust.ca import LEAF_LIFETIMES
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.v1 import audit_pb2, export_pb2, node_pb2
from tests.fleet.exporter import ExporterHost
from tests.fleet.fleet import RECONNECT_TIME_S, TRUST_DOMAIN, Controller, Fleet
from tests.support.fakes.memory_channel import current_machine
from tests.support.fakes.memory_kafka import MemoryKafka, Outcome

#: Time for an exporter to notice a failure, retry, and complete a snapshot.
RECOVERY_TIME_S = 20


@pytest.fixture
def kafka() -> MemoryKafka:
    return MemoryKafka()


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limits each transaction to two or three records."""
    monkeypatch.setattr("souverix.export.outbox.MAX_BATCH_BYTES", 1000)


def create_nodes(controller: Controller, prefix: str, count: int = 1) -> None:
    for number in range(count):
        controller.api.CreateNode(node_pb2.CreateNodeRequest(node_id=f"{prefix}-{number}"))


def test_exporters_share_topics_and_a_moved_node_changes_its_key(fleet: Fleet, kafka: MemoryKafka) -> None:
    root, north, south = fleet.root, fleet.add_controller("n"), fleet.add_controller("n-2")
    create_nodes(root, "root")
    create_nodes(north, "edge", 3)
    north.ctl("create policy n/sip --config app:port=5060 --wave 10% --yes")
    exporters = [
        ExporterHost(fleet, kafka, root, include_subtree=False),
        ExporterHost(fleet, kafka, north),
        ExporterHost(fleet, kafka, south),
    ]

    root.api.MoveNode(node_pb2.MoveNodeRequest(name="nodes/edge-0", domain="n-2"))
    north.ctl("delete node edge-1")
    fleet.advance(seconds=2)
    fleet.partition(north)
    fleet.advance(seconds=1)
    root.ctl("label node edge-2 site=a")
    north.ctl("label node edge-2 site=b")
    fleet.heal(north)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert sorted(kafka.compact(Topic.NODES)) == [
        f"{TRUST_DOMAIN}/global/nodes/root-0",
        f"{TRUST_DOMAIN}/n-2/nodes/edge-0",
        f"{TRUST_DOMAIN}/n/nodes/edge-2",
    ]
    assert all(kafka.compact(topic) for topic in Topic)
    for exporter in exporters:
        exporter.assert_mirrors_api()
        assert not exporter.read_audit("AuditStreamGap")
        assert len(exporter.lag_s) == 5
        assert max(exporter.lag_s.values()) < 13


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("seed", range(2))
def test_random_failures_lose_and_duplicate_nothing(fleet: Fleet, kafka: MemoryKafka, seed: int) -> None:
    root, rng = fleet.root, random.Random(seed)
    outcomes: list[Outcome] = ["committed", "aborted", "unacknowledged"]
    kafka.decide_outcome = lambda _: rng.choices(outcomes, (10, 1, 1))[0]
    create_nodes(root, "old", 10)
    exporter = ExporterHost(fleet, kafka, root)

    for step in range(10):
        create_nodes(root, f"step-{step}", 2)
        root.ctl("label node", rng.choice(root.node_ids()), f"step-{step}=yes")
        root.ctl("delete node", rng.choice(root.node_ids()))
        fleet.advance(seconds=rng.uniform(0, 6))
        if rng.random() < 0.4:
            rng.choice([exporter, root]).restart()
    kafka.decide_outcome = lambda _: "committed"
    fleet.advance(seconds=TAKEOVER_AFTER_S + RECOVERY_TIME_S)

    exporter.assert_mirrors_api()
    assert not exporter.read_audit("AuditStreamGap")


def test_idle_exporter_causes_no_audit_entries(fleet: Fleet, kafka: MemoryKafka) -> None:
    exporter = ExporterHost(fleet, kafka, fleet.root)
    entries = exporter.read_audit()
    fleet.advance(seconds=3 * CHECK_INTERVAL_S)

    assert exporter.read_audit() == entries


def test_restart_exports_only_what_changed(fleet: Fleet, kafka: MemoryKafka) -> None:
    create_nodes(fleet.root, "old", 5)
    exporter = ExporterHost(fleet, kafka, fleet.root)
    fleet.advance(seconds=RECOVERY_TIME_S)
    exporter.stop()
    exported_count = len(kafka.list_records(Topic.NODES))
    create_nodes(fleet.root, "new")

    exporter.start()
    fleet.advance(seconds=3)

    new_keys = {record.key for record in kafka.list_records(Topic.NODES)[exported_count:]}
    assert new_keys == {f"{exporter.prefix}nodes/new-0"}


@pytest.mark.usefixtures("small_batches")
def test_interrupted_snapshot_restarts_and_deletes_its_stale_keys(fleet: Fleet, kafka: MemoryKafka) -> None:
    create_nodes(fleet.root, "edge", 10)
    kafka.decide_outcome = lambda _: "aborted" if kafka.compact(Topic.NODES) else "committed"
    exporter = ExporterHost(fleet, kafka, fleet.root)
    assert {"nodes/edge-0", "nodes/edge-9"} & set(exporter.read_state(Topic.NODES)) == {"nodes/edge-0"}
    assert "nodes" not in exporter.lag_s

    fleet.root.ctl("delete node edge-0")
    kafka.decide_outcome = lambda _: "committed"
    fleet.advance(seconds=RECOVERY_TIME_S)

    exporter.assert_mirrors_api()


def test_restores_delete_lost_resources_and_report_audit_gaps(fleet: Fleet, kafka: MemoryKafka) -> None:
    root = fleet.root
    exporter = ExporterHost(fleet, kafka, root)
    create_nodes(root, "kept")
    backup = root.back_up()

    for restore_count in (1, 2):
        create_nodes(root, "lost", 3)
        fleet.advance(seconds=3)
        exported_entries = exporter.read_audit()
        root.restore(backup)
        create_nodes(root, "new")
        fleet.advance(seconds=RECOVERY_TIME_S)

        assert set(exporter.read_state(Topic.NODES)) == {"nodes/kept-0", "nodes/new-0"}
        exporter.assert_mirrors_api(exported_entries)
        gaps = exporter.read_audit("AuditStreamGap")
        assert len(gaps) == exporter.read_counter("audit_gaps") == restore_count
        last = audit_pb2.AuditEntry.FromString(exported_entries[-1])
        assert export_pb2.AuditStreamGap.FromString(gaps[-1]) == export_pb2.AuditStreamGap(
            stream=f"global/{root.id}/{last.incarnation}", first_sequence=last.sequence + 1
        )


def test_replaced_instance_stands_by_until_the_other_stops(fleet: Fleet, kafka: MemoryKafka) -> None:
    first, second = (ExporterHost(fleet, kafka, fleet.root) for _ in range(2))
    (writers,) = kafka.writers.values()
    fleet.advance(seconds=3 * TAKEOVER_AFTER_S)
    assert (first.is_active, second.is_active, len(writers)) == (False, True, 2)
    assert not first.lag_s

    second.stop()
    create_nodes(fleet.root, "edge")
    fleet.advance(seconds=2 * TAKEOVER_AFTER_S + 5)

    assert first.is_active
    first.assert_mirrors_api()


def test_standby_takes_over_from_an_instance_that_has_lost_the_controller(fleet: Fleet, kafka: MemoryKafka) -> None:
    standby, active = (ExporterHost(fleet, kafka, fleet.root) for _ in range(2))

    fleet.partition(active)
    create_nodes(fleet.root, "edge")
    fleet.advance(seconds=2 * TAKEOVER_AFTER_S + RECOVERY_TIME_S)

    assert (standby.is_active, active.is_active) == (True, False)
    standby.assert_mirrors_api()


def test_instance_without_the_role_does_not_fence_a_working_one(fleet: Fleet, kafka: MemoryKafka) -> None:
    working = ExporterHost(fleet, kafka, fleet.root)
    denied = ExporterHost(fleet, kafka, fleet.root, role="viewer")
    fleet.advance(seconds=RECOVERY_TIME_S)

    assert (working.is_active, denied.is_active) == (True, False)
    assert "auditor" in denied.log


@pytest.mark.usefixtures("small_batches")
def test_kafka_outage_stops_reading_and_shows_as_lag(fleet: Fleet, kafka: MemoryKafka) -> None:
    exporter = ExporterHost(fleet, kafka, fleet.root)
    fleet.advance(seconds=RECOVERY_TIME_S)
    kafka.available.clear()

    with mock.patch.object(EventEncoder, "encode", autospec=True, side_effect=EventEncoder.encode) as encode:
        create_nodes(fleet.root, "edge", 30)
        fleet.advance(seconds=45)

    assert 0 < encode.call_count < 10
    assert min(exporter.lag_s.values()) >= 45
    assert not exporter.is_active
    kafka.available.set()
    fleet.advance(seconds=RECOVERY_TIME_S)
    exporter.assert_mirrors_api()
    assert max(exporter.lag_s.values()) < 13


@pytest.mark.usefixtures("small_batches")
def test_slow_snapshot_logs_its_progress(fleet: Fleet, kafka: MemoryKafka) -> None:
    create_nodes(fleet.root, "edge", 20)
    kafka.available.clear()
    exporter = ExporterHost(fleet, kafka, fleet.root)
    fleet.advance(seconds=5)
    kafka.available.set()
    fleet.advance(seconds=RECOVERY_TIME_S)

    assert " of 20 records" in exporter.log
    assert "nodes: snapshot complete: 20 records" in exporter.log


def test_oversized_record_is_reported_and_exported_once_the_limit_is_raised(fleet: Fleet, kafka: MemoryKafka) -> None:
    kafka.recreate_topic(Topic.POLICIES)
    default_topic = kafka.topics[Topic.POLICIES]
    kafka.topics[Topic.POLICIES] = default_topic._replace(max_record_bytes=1000)
    fleet.root.ctl(f"create policy global/big --config app:banner={'x' * 1000} --yes")
    exporter = ExporterHost(fleet, kafka, fleet.root)

    (value,) = exporter.read_state(Topic.POLICIES).values()
    assert "max.message.bytes" in export_pb2.OmittedRecord.FromString(value).reason
    assert "omitted domains/global/policies/big" in exporter.log
    assert exporter.read_counter("omitted_records") >= 1

    kafka.topics[Topic.POLICIES] = default_topic
    fleet.advance(seconds=CHECK_INTERVAL_S + RECOVERY_TIME_S)
    exporter.assert_mirrors_api()


def test_repartitioned_topic_is_rejected_and_recreated_topics_are_filled_again(
    fleet: Fleet, kafka: MemoryKafka
) -> None:
    create_nodes(fleet.root, "edge")
    exporter = ExporterHost(fleet, kafka, fleet.root)

    kafka.topics[Topic.NODES] = kafka.topics[Topic.NODES]._replace(partitions=24)
    fleet.advance(seconds=CHECK_INTERVAL_S + RECOVERY_TIME_S)
    assert "grew from 12 to 24 partitions" in exporter.log
    assert not exporter.is_active

    kafka.recreate_topic(Topic.NODES)
    kafka.recreate_topic(Topic.AUDIT)
    fleet.advance(seconds=RECOVERY_TIME_S)
    exporter.assert_mirrors_api()


def test_changed_settings_apply_to_existing_keys(fleet: Fleet, kafka: MemoryKafka) -> None:
    create_nodes(fleet.root, "root")
    create_nodes(fleet.add_controller("zone"), "edge")
    exporter = ExporterHost(fleet, kafka, fleet.root)
    fleet.advance(seconds=3)
    entries = exporter.read_audit()

    for settings, expected_ids in (
        ({"format": "json"}, ["edge-0", "root-0"]),
        ({"include_subtree": False}, ["root-0"]),
    ):
        exporter.configure(settings)
        exporter.restart()
        fleet.advance(seconds=5)
        values = exporter.read_state(Topic.NODES).values()
        assert sorted(json.loads(value)["id"] for value in values) == expected_ids
    assert exporter.read_audit() == entries


def test_exporter_outlives_its_first_certificate(
    fleet: Fleet, kafka: MemoryKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(LEAF_LIFETIMES, Kind.USER, timedelta(minutes=3))
    zone = fleet.add_controller("zone")
    exporter = ExporterHost(fleet, kafka, zone)
    first_certificate = TrustFiles.in_directory(exporter.tls_dir).read().leaf

    fleet.advance(seconds=240)
    create_nodes(zone, "edge")
    fleet.advance(seconds=10)

    assert first_certificate.not_valid_after_utc < datetime.now(UTC)
    assert set(exporter.read_state(Topic.NODES)) == {"nodes/edge-0"}


def test_exporter_follows_a_root_ca_rotation(fleet: Fleet, kafka: MemoryKafka, tmp_path: Path) -> None:
    root = fleet.root
    exporter = ExporterHost(fleet, kafka, root)
    passphrase, new_root = fleet.offline_dir / "passphrase", tmp_path / "new-root"
    root.ctl(f"pki init --trust-domain {TRUST_DOMAIN} --passphrase-file {passphrase} --out {new_root}")

    for step in (
        f"start global --ca-dir {fleet.offline_dir} --passphrase-file {passphrase} "
        f"--new-root {new_root} --new-root-passphrase-file {passphrase}",
        "switch global --wait-timeout 1m",
        "finish global --wait-timeout 1m",
    ):
        root.ctl(f"pki rotation {step}")
        fleet.advance(seconds=CHECK_INTERVAL_S)
    root.restart()
    create_nodes(root, "edge")
    fleet.advance(seconds=RECOVERY_TIME_S)

    exporter.assert_mirrors_api()


def test_air_gapped_moved_and_retired_zones_are_mirrored(fleet: Fleet, kafka: MemoryKafka) -> None:
    root = fleet.root
    exporter = ExporterHost(fleet, kafka, root)
    fleet.add_controller("region", level="regional")
    zone, island = fleet.add_controller("zone"), fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    for controller in (zone, island):
        create_nodes(controller, controller.name)
        controller.ctl(f"create policy {controller.name}/sip --config app:port=5060 --yes")
    (bundle,) = island.export_bundle(root)

    for command, node_count in (
        (f"bundle import {bundle}", 2),
        ("federation move zone --new-parent region --as zone-b", 2),
        ("federation retire island --reason closed --force --yes", 1),
    ):
        root.ctl(command)
        fleet.advance(seconds=RECOVERY_TIME_S)
        exporter.assert_mirrors_api()
        assert len(exporter.read_state(Topic.NODES)) == node_count
        assert not exporter.read_audit("AuditStreamGap")


def export_zone(fleet: Fleet, kafka: MemoryKafka) -> tuple[Controller, ExporterHost]:
    """Returns a zone with a node and a rollout, and its exporter. The root has a node and an exporter of its own."""
    zone = fleet.add_controller("zone")
    create_nodes(fleet.root, "root")
    create_nodes(zone, "edge", 3)
    zone.ctl("create policy zone/sip --config app:port=5060 --wave 10% --yes")
    ExporterHost(fleet, kafka, fleet.root, include_subtree=False)
    return zone, ExporterHost(fleet, kafka, zone)


def list_state_keys(kafka: MemoryKafka) -> list[str]:
    return [key.removeprefix(f"{TRUST_DOMAIN}/") for topic in STATE_TOPICS for key in kafka.compact(topic)]


def test_a_retirement_withdraws_the_records_of_a_zone_that_never_learns_of_it(fleet: Fleet, kafka: MemoryKafka) -> None:
    zone, exporter = export_zone(fleet, kafka)
    fleet.partition(zone)
    fleet.advance(seconds=2 * CHECK_INTERVAL_S)
    exporter.assert_mirrors_api()
    audit_entries = exporter.read_audit()

    fleet.root.ctl("federation retire zone --reason closed --force --yes")
    fleet.advance(seconds=CHECK_INTERVAL_S + 5)
    assert list_state_keys(kafka) == ["global/nodes/root-0"]

    create_nodes(zone, "late")
    fleet.advance(seconds=RECOVERY_TIME_S)
    exporter.restart()
    fleet.advance(seconds=RECOVERY_TIME_S)
    assert list_state_keys(kafka) == ["global/nodes/root-0"]
    assert exporter.read_audit() == audit_entries
    assert not exporter.is_active


def test_the_retirement_of_a_namesake_withdraws_nothing(fleet: Fleet, kafka: MemoryKafka) -> None:
    zone, region = fleet.add_controller("zone"), fleet.add_controller("region", level="regional")
    create_nodes(zone, "edge")
    exporter = ExporterHost(fleet, kafka, zone)
    ExporterHost(fleet, kafka, region)
    fleet.partition(region)

    region.ctl("create domain zone --parent region")
    region.ctl("federation retire zone --reason duplicate --force --yes")
    fleet.advance(seconds=CHECK_INTERVAL_S + RECOVERY_TIME_S)

    exporter.assert_mirrors_api()
    assert exporter.is_active


def test_an_interrupted_withdrawal_is_completed(fleet: Fleet, kafka: MemoryKafka) -> None:
    zone, exporter = export_zone(fleet, kafka)
    exporter.stop()
    zone.stop()
    kafka.decide_outcome = lambda records: "aborted" if records[0].topic is Topic.POLICIES else "committed"
    fleet.root.ctl("federation retire zone --reason closed --force --yes")
    fleet.advance(seconds=CHECK_INTERVAL_S + 5)
    assert exporter.read_state(Topic.POLICIES)
    assert not exporter.read_state(Topic.NODES)

    kafka.decide_outcome = lambda _: "committed"
    fleet.advance(seconds=CHECK_INTERVAL_S + 5)

    assert list_state_keys(kafka) == ["global/nodes/root-0"]


def test_a_zone_is_exported_again_if_a_restore_undoes_its_retirement(fleet: Fleet, kafka: MemoryKafka) -> None:
    root, (zone, exporter) = fleet.root, export_zone(fleet, kafka)
    fleet.partition(zone)
    backup = root.back_up()
    root.ctl("federation retire zone --reason mistake --force --yes")
    fleet.advance(seconds=CHECK_INTERVAL_S + 5)
    assert not exporter.read_state(Topic.NODES)

    root.restore(backup)
    fleet.advance(seconds=CHECK_INTERVAL_S + TAKEOVER_AFTER_S + RECOVERY_TIME_S)

    exporter.assert_mirrors_api()


def test_unknown_domain_is_reported_before_anything_is_written(fleet: Fleet, kafka: MemoryKafka) -> None:
    exporter = ExporterHost(fleet, kafka, fleet.root)
    exporter.configure({"domain": "typo"})
    exporter.restart()
    fleet.advance(seconds=3)

    assert "failed to read from the controller" in exporter.log
    assert not [record for record in kafka.records if "/typo/" in record.key]


def test_certificate_that_the_controller_cannot_renew_is_reported(fleet: Fleet, kafka: MemoryKafka) -> None:
    zone = fleet.add_controller("zone")
    exporter = ExporterHost(fleet, kafka, fleet.root)
    exporter.configure(
        {"domain": zone.name, "controller.addresses": [zone.address], "controller.server_name": zone.server_name}
    )
    exporter.restart()
    fleet.advance(seconds=RECOVERY_TIME_S)

    assert f"souverixctl create token zone --user {exporter.name}" in exporter.log
    assert exporter.is_active


def test_connection_error_names_the_settings_to_check(fleet: Fleet, kafka: MemoryKafka) -> None:
    exporter = ExporterHost(fleet, kafka, fleet.root)
    exporter.configure({"controller.server_name": "typo.example"})
    exporter.restart()
    fleet.advance(seconds=RECOVERY_TIME_S)

    assert "controller.addresses and controller.server_name" in exporter.log


def test_corrupt_checkpoints_are_replaced(fleet: Fleet, kafka: MemoryKafka) -> None:
    create_nodes(fleet.root, "edge", 2)
    exporter = ExporterHost(fleet, kafka, fleet.root)
    fleet.advance(seconds=RECOVERY_TIME_S)
    exporter.stop()
    checkpoint = json.loads(exporter.read_state(Topic.CHECKPOINTS)["nodes"])
    for name, value in {
        "nodes": json.dumps(checkpoint | {"token": "invalid"}).encode(),
        "policies": b"\xff",
        "rollouts": b"[1]",
        "audit": b'{"layout": 1}',
        "heartbeat": b'{"instance": null}',
        f"positions/{kafka.topics[Topic.AUDIT].id.replace('/', '_')}/invalid": b"[1, 2]",
    }.items():
        kafka.records.append(Record(Topic.CHECKPOINTS, exporter.prefix + name, value))
    fleet.root.ctl("delete node edge-0")

    exporter.start()
    fleet.advance(seconds=RECOVERY_TIME_S)

    exporter.assert_mirrors_api()
    assert exporter.log.count("ignoring invalid checkpoint") == 5


def test_exporter_leaves_a_replica_that_has_lost_its_log(
    fleet: Fleet, kafka: MemoryKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Replicas need etcd, so two controllers that both serve the zone's state stand in for them.
    root, zone = fleet.root, fleet.add_controller("zone")
    exporter = ExporterHost(fleet, kafka, root)
    exporter.configure(
        {"domain": "zone", "controller.addresses": [zone.address, root.address], "controller.server_name": ""}
    )
    exporter.restart()
    fleet.advance(seconds=RECOVERY_TIME_S)
    wait_until_current = LogFreshness.wait_until_current

    async def fail_at_zone(freshness: LogFreshness) -> None:
        if current_machine.get() is zone:
            raise LogUnavailable("etcd is unreachable")
        await wait_until_current(freshness)

    monkeypatch.setattr(LogFreshness, "wait_until_current", fail_at_zone)
    fleet.advance(seconds=STALLED_AFTER_S)
    assert min(exporter.lag_s.values()) > STALLED_AFTER_S - 1

    fleet.advance(seconds=2 * RECOVERY_TIME_S)
    assert exporter.log.count(f"replica {zone.address} is not following") == 5
    assert max(exporter.lag_s.values()) < 13
