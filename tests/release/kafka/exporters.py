"""Runs `souverix-export` against real controllers and brokers."""

import os
import signal
import sys
from dataclasses import dataclass

from souverix.trust.identity import Kind
from souverix.v1.access_pb2 import CreateRoleBindingRequest, RoleBindingSpec
from tests.support.monitoring import scrape
from tests.support.processes.starter import ProcessStarter, RunningProcess, free_port
from tools.lab.federation import LocalFederation
from tools.lab.kafka import KafkaCluster

#: Covers a transaction timeout and the retry after it.
RECOVERY_TIMEOUT_S = 180.0

#: Shorter than any of the exporter's Kafka timeouts, so a stop that waits for one of them fails.
STOP_TIMEOUT_S = 10.0


def grant_auditor_role(federation: LocalFederation, domain: str) -> None:
    """Lets the exporter's user read a domain."""
    spec = RoleBindingSpec(role="ROLE_AUDITOR", members=["user:exporter"])
    with federation.client(domain) as client:
        client.call(CreateRoleBindingRequest(domain=domain, binding_id="export", spec=spec))


@dataclass
class RunningExporter:
    """One instance, and the port of its metrics."""

    process: RunningProcess
    port: int

    def read_metric(self, name: str) -> dict[str, float]:
        """Returns a metric's values by topic. The key is empty for a metric without that label."""
        self.process.wait_for_port(self.port)
        return {
            sample.labels.get("topic", ""): sample.value
            for sample in scrape(self.port)
            if sample.name == f"souverix_export_{name}"
        }

    def terminate(self) -> None:
        """Sends SIGTERM, and asserts that the instance exits cleanly."""
        os.kill(self.process.pid, signal.SIGTERM)
        assert self.process.wait_for_exit(within_s=STOP_TIMEOUT_S) == 0, self.process.log()
        assert "Traceback" not in self.process.log()

    def wait_for_snapshots(self) -> None:
        """Waits until all five public topics are complete."""
        self.process.wait_until(
            lambda: len(self.read_metric("lag_seconds")) == 5, "a lag for each topic", within_s=RECOVERY_TIMEOUT_S
        )


@dataclass
class Exporters:
    """Starts instances that write to the same topics."""

    federation: LocalFederation
    cluster: KafkaCluster
    prefix: str
    start_process: ProcessStarter

    def start(self, domain: str, data_format: str = "protobuf", verb: str = "run") -> RunningExporter:
        """Starts an instance that prefers the domain's current leader."""
        federation, port = self.federation, free_port()
        leader = federation.address(domain, federation.wait_for_leader(domain))
        config = federation.directory / f"export-{port}.toml"
        config.write_text(f"""
            domain = "{domain}"
            format = "{data_format}"
            [controller]
            addresses = {sorted(federation.addresses(domain), key=lambda address: address != leader)}
            tls = "{federation.certificates.leaf(domain, Kind.USER, "exporter")}"
            [kafka]
            brokers = {self.cluster.addresses()}
            topic_prefix = "{self.prefix}"
            partitions = 3
            tls = false
            [telemetry]
            prometheus_address = "127.0.0.1:{port}"
        """)
        command = [sys.executable, "-m", "souverix.export.main", verb, f"--config={config}"]
        return RunningExporter(self.start_process(f"export-{domain}", command), port)
