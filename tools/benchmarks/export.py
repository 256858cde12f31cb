"""Benchmark: the throughput of `souverix-export`, and its cost to a controller.

Simulated zones send reports to a controller with a leader and a standby. The exporter watches the standby, and writes
to one Kafka broker. Each format is compared with the mean of the phases before and after it, which have the same load
but no exporter. The figures for each format are:

- `records_per_s`, `changes_per_s`: the first is lower, because it includes the drain time, and because a watch merges
  a node's queued changes.
- `drain_s`: the time from the last change until a consumer can read everything. The exporter `kept_up` if this is at
  most `MAX_DRAIN_S` and the load reached its rate.
- `leader_overhead_pct`: the increase in the leader's CPU time per change. The target is at most 5.
- `generator_overhead_pct`: the same for the load generator. Its work does not depend on the exporter, so this shows how
  much CPU time increases only because the machine is busier.
- `standby_us`, `exporter_us`: the additional CPU time per record.
- `record_bytes`: the mean size of a value before compression.
- `snapshot_per_s`: the rate of the first snapshot, without load.
"""

import argparse
import random
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import pairwise
from pathlib import Path
from secrets import token_bytes, token_hex
from statistics import fmean
from typing import Any, NamedTuple

import tomlkit
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Message, TopicPartition

from souverix.internal.v1 import records_pb2
from souverix.trust.identity import Kind
from souverix.v1 import access_pb2, node_pb2, reconnect_pb2
from tools.benchmarks.deployment import cpu_s, wait_until_idle
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S
from tools.benchmarks.growth.region import Region, start_region
from tools.benchmarks.growth.simulated_zone import Record
from tools.benchmarks.report import print_progress, single_run, to_json_line
from tools.benchmarks.reports import REGION, RESTING_CORES, SETTLED_S
from tools.benchmarks.resident import resident_mib
from tools.benchmarks.swarm.nodes import inventory, node_id
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.kafka import KafkaCluster
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess
from tools.lab.waiting import wait_until

NODES = 10_000
ZONES = 10
CHANGES_PER_S = 1_000
PHASE_S = 30.0

#: Allows for one sync batch and one Kafka transaction, which each take up to a second.
MAX_DRAIN_S = 3.0

#: The fraction of the requested rate that the load must reach.
MIN_RATE_SHARE = 0.98

#: The size of an ECDSA P-256 signature.
SIGNATURE_BYTES = 71

#: Compaction must not remove records before they are counted.
BROKER_PROPERTIES = {"log.cleaner.backoff.ms": 86_400_000}

STANDBY = 2
USER = "exporter"

#: The controller has no parent, whose sync would add to the leader's baseline and so reduce the relative overhead.
PLAN = DomainPlan(REGION, kind="global", level="global", replicas=2)


class _Usage(NamedTuple):
    """Elapsed time, each process's CPU time, and the machine's idle and total CPU ticks."""

    wall_s: float
    leader_s: float
    standby_s: float
    generator_s: float
    idle_ticks: float
    total_ticks: float

    def since(self, start: _Usage) -> _Usage:
        return _Usage(*(now - before for now, before in zip(self, start, strict=True)))


def run(nodes: int = NODES, per_s: int = CHANGES_PER_S, phase_s: float = PHASE_S) -> dict[str, Any]:
    """Returns the figures for `nodes` nodes that change `per_s` times per second, in phases of `phase_s` seconds."""
    with start_region(ZONES, controllers=[PLAN]) as region:
        deployment = region.deployment
        deployment.start_controller(REGION, STANDBY)
        deployment.unpin()
        deployment.wait_for_authority(REGION, TIMEOUT_S, STANDBY)
        binding = access_pb2.RoleBindingSpec(role="ROLE_AUDITOR", members=[f"user:{USER}"])
        deployment.call(REGION, access_pb2.CreateRoleBindingRequest(domain=REGION, binding_id=USER, spec=binding))
        with KafkaCluster(deployment.directory / "kafka", properties=BROKER_PROPERTIES) as kafka:
            region.grow(nodes, _build_agent_records)
            figures = _Phases(region, kafka, per_s, phase_s).measure()
        if deployment.count_lost_leases(REGION):
            raise RuntimeError("the leader lost its lease, so the figures are invalid")
    return single_run("export", "records/s", figures)


class _Phases:
    """Alternates between phases without and with the exporter. Every phase makes the same number of changes."""

    def __init__(self, region: Region, kafka: KafkaCluster, per_s: int, phase_s: float) -> None:
        self._region, self._deployment, self._kafka = region, region.deployment, kafka
        self._per_s, self._phase_s = per_s, phase_s
        self._leader = self._deployment.controller(REGION)
        self._standby = self._deployment.controller(REGION, STANDBY)
        self._baselines: list[_Usage] = []

    def measure(self) -> dict[str, float]:
        self._region.send_reports(self._per_s, min(REST_S, self._phase_s))  # Warms up the caches.
        self._measure_baseline()
        figures = {
            f"{data_format}_{name}": value
            for data_format in ("protobuf", "json")
            for name, value in self._measure_export(data_format).items()
        }
        for number, usage in enumerate(self._baselines, 1):
            figures[f"baseline_{number}_leader_cores"] = usage.leader_s / usage.wall_s
            figures[f"baseline_{number}_standby_cores"] = usage.standby_s / usage.wall_s
            figures[f"baseline_{number}_idle_pct"] = 100 * usage.idle_ticks / usage.total_ticks
        return figures

    def _measure_baseline(self) -> None:
        start = self._start_phase("baseline")
        self._region.send_reports(self._per_s, self._phase_s)
        self._baselines.append(self._read_usage().since(start))
        self._region.wait_for_reports()

    def _measure_export(self, data_format: str) -> dict[str, float]:
        """Runs a phase with the exporter, and then the next baseline."""
        topic = _Topic(self._kafka, f"{data_format}.nodes")
        with self._run_exporter(data_format) as exporter:
            snapshot_ms = [record.timestamp()[1] for record in topic.read_all()]
            start = self._start_phase(data_format)
            exporter_start_s = cpu_s(exporter)
            changes = self._region.send_reports(self._per_s, self._phase_s)
            loaded = self._read_usage().since(start)
            self._wait_until_exported(topic, f"after-{data_format}")
            drained = self._read_usage().since(start)
            exporter_s, exporter_mib = cpu_s(exporter) - exporter_start_s, resident_mib(exporter.pid)
        sizes = [len(record) for record in topic.read_all()]
        records = len(sizes) - len(snapshot_ms)
        self._measure_baseline()
        baseline = _Usage(*map(fmean, zip(*self._baselines[-2:], strict=True)))
        drain_s, changes_per_s = drained.wall_s - loaded.wall_s, changes / loaded.wall_s
        return {
            "records_per_s": records / drained.wall_s,
            "changes_per_s": changes_per_s,
            "drain_s": drain_s,
            "kept_up": drain_s <= MAX_DRAIN_S and changes_per_s >= MIN_RATE_SHARE * self._per_s,
            "leader_overhead_pct": 100 * (loaded.leader_s / baseline.leader_s - 1),
            "generator_overhead_pct": 100 * (loaded.generator_s / baseline.generator_s - 1),
            "standby_us": 1e6 * (drained.standby_s - baseline.standby_s) / records,
            "exporter_us": 1e6 * exporter_s / records,
            "record_bytes": fmean(sizes),
            "snapshot_per_s": 1000 * len(snapshot_ms) / (max(snapshot_ms) - min(snapshot_ms)),
            "exporter_mib": exporter_mib,
            "idle_pct": 100 * loaded.idle_ticks / loaded.total_ticks,
        }

    def _start_phase(self, name: str) -> _Usage:
        """Waits until the replicas have finished their background work, and returns the usage so far."""
        if not wait_until_idle([self._leader, self._standby], [RESTING_CORES] * 2, SETTLED_S, TIMEOUT_S):
            raise TimeoutError(f"the replicas did not become idle before the {name} phase")
        print_progress(f"export: {name} phase; the standby is process {self._standby.pid}")
        return self._read_usage()

    @contextmanager
    def _run_exporter(self, data_format: str) -> Iterator[RunningProcess]:
        """Runs an exporter with new topics. The block starts when the first snapshot is complete."""
        deployment, name = self._deployment, f"export-{data_format}"
        settings = {
            "domain": REGION,
            "format": data_format,
            "controller": {
                "addresses": [deployment.address(REGION, STANDBY)],
                "tls": str(deployment.certificates.leaf(REGION, Kind.USER, USER)),
            },
            "kafka": {"brokers": self._kafka.addresses(), "tls": False, "topic_prefix": data_format},
        }
        config = deployment.directory / f"{name}.toml"
        config.write_text(tomlkit.dumps(settings))
        command = [sys.executable, "-P", "-m", "souverix.export.main", "run", f"--config={config}"]
        exporter = deployment.start_program(name, command)

        def has_snapshot() -> bool:
            if exporter.process.poll() is not None:
                raise RuntimeError("the exporter exited")
            return "nodes: snapshot complete" in exporter.log_path.read_text()

        try:
            wait_until(has_snapshot, "the exporter's first snapshot", TIMEOUT_S)
            yield exporter
        finally:
            exporter.stop()
            print_progress(exporter.log_path.read_text())

    def _wait_until_exported(self, topic: _Topic, marker: str) -> None:
        """Creates the node `marker` after all reports, and waits for its record. A watch sends changes in order."""
        with topic.open_at_end() as consumer:
            self._region.wait_for_reports()
            self._deployment.call(REGION, node_pb2.CreateNodeRequest(node_id=marker))
            key = f"{TRUST_DOMAIN}/{REGION}/nodes/{marker}".encode()
            while _poll(consumer).key() != key:
                pass

    def _read_usage(self) -> _Usage:
        ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
        idle, iowait = ticks[3:5]
        cpu_times_s = cpu_s(self._leader), cpu_s(self._standby), time.process_time()
        return _Usage(time.monotonic(), *cpu_times_s, idle + iowait, sum(ticks))


class _Topic(NamedTuple):
    """Reads a topic's committed records. No consumer runs during the load, because it would compete for the CPU."""

    kafka: KafkaCluster
    name: str

    def read_all(self) -> Iterator[Message]:
        with self._open() as (consumer, partitions):
            consumer.assign(partitions)
            unread = {partition.partition for partition in partitions}
            while unread:
                record = _poll(consumer)
                if record.error():
                    unread -= {record.partition()}
                else:
                    yield record

    @contextmanager
    def open_at_end(self) -> Iterator[Consumer]:
        with self._open() as (consumer, partitions):
            for partition in partitions:
                _, partition.offset = consumer.get_watermark_offsets(partition, TIMEOUT_S)
            consumer.assign(partitions)
            yield consumer

    @contextmanager
    def _open(self) -> Iterator[tuple[Consumer, list[TopicPartition]]]:
        settings: dict[str, Any] = {
            "bootstrap.servers": self.kafka.bootstrap_servers,
            "group.id": "benchmark",
            "isolation.level": "read_committed",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 50,
        }
        with closing(Consumer(settings)) as consumer:
            numbers = consumer.list_topics(self.name, TIMEOUT_S).topics[self.name].partitions
            yield (consumer, [TopicPartition(self.name, number, OFFSET_BEGINNING) for number in numbers])


def _poll(consumer: Consumer) -> Message:
    """Returns the next record or end-of-partition event. Raises `TimeoutError` or `KafkaException`."""
    record = consumer.poll(TIMEOUT_S)
    if record is None:
        raise TimeoutError(f"no record arrived within {TIMEOUT_S:g} s")
    if (error := record.error()) and error.name() != "_PARTITION_EOF":
        raise KafkaException(error)
    return record


def _build_agent_records(domain: str, number: int) -> Iterator[Record]:
    """Yields the records that an agent's first connection adds. Random bytes stand in for keys and signatures."""
    node, now = node_id(number), {"seconds": int(time.time())}
    key = reconnect_pb2.AgentKey(
        public_key=token_bytes(32),
        key_id=token_hex(8),
        time=now,
        certificate=token_hex(32),
        certificate_identity=f"spiffe://{TRUST_DOMAIN}/{REGION}/{domain}/node/{node}",
        encryption_key={"public_key": token_bytes(32), "signature": token_bytes(SIGNATURE_BYTES)},
    )
    chain = records_pb2.TrustChain(
        validate_time=now, fingerprint=key.certificate, issuer_domain=domain, serial_number=token_hex(16)
    )
    for subject, issuer in pairwise((node, domain, REGION, "root", "root")):
        chain.certificates.add(
            subject=f"CN={subject},O={TRUST_DOMAIN}",
            issuer=f"CN={issuer},O={TRUST_DOMAIN}",
            signature=f"sha256:{random.Random(subject).randbytes(SIGNATURE_BYTES).hex()}",
            valid_until_time={"seconds": now["seconds"] + 86_400},
        )
    yield node, "agent_key", key
    yield node, "trust_chain", chain
    yield node, "inventory", inventory(number)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--nodes", type=int, default=NODES, help=f"nodes, at least {ZONES}")
    parser.add_argument("--per-s", type=int, default=CHANGES_PER_S, help="node changes per second")
    parser.add_argument("--phase-s", type=float, default=PHASE_S, help="seconds per phase")
    print(to_json_line(run(**vars(parser.parse_args()))), flush=True)
