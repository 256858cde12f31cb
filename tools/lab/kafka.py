"""Runs an Apache Kafka cluster in KRaft mode on loopback. `python3 tools/install.py kafka` installs its jars."""

import contextlib
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from tools.lab.processes import TOOLS, RunningProcess, find_program, free_port, start_process
from tools.lab.waiting import wait_until

JARS = TOOLS / "kafka"

#: These flags trade peak throughput for a quick start and little memory.
JAVA_FLAGS = (
    *("-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"),
    *("-Dorg.slf4j.simpleLogger.showDateTime=true", "-cp", f"{JARS}/*"),
)

#: Any 16 bytes in Base64.
CLUSTER_ID = "c291dmVyaXgtbGFiLTAwMQ"

START_TIMEOUT_S = 180.0
STARTED_MESSAGE = "Kafka Server started"


class KafkaCluster:
    """Brokers that also form the KRaft quorum. Use it as a context manager, which starts and kills them.

    Args:
        directory: Receives all configuration, data and logs.
        size: The number of brokers. Their IDs start at 0, and topics have up to three replicas by default.
        listeners: The security protocols of additional listeners by name, such as `{"MTLS": "SSL"}`.
        properties: Additional broker settings.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 1,
        listeners: Mapping[str, str] | None = None,
        properties: Mapping[str, object] | None = None,
    ) -> None:
        self.directory = directory
        self.size = size
        self.processes: dict[int, RunningProcess] = {}
        self._properties = properties or {}
        self._protocols = {"PLAINTEXT": "PLAINTEXT", "CONTROLLER": "PLAINTEXT", **(listeners or {})}
        self._ports = {name: [free_port(()) for _ in range(size)] for name in self._protocols}

    def __enter__(self) -> Self:
        if not JARS.exists():
            raise FileNotFoundError(f"{JARS} is missing; run `python3 tools/install.py kafka`")
        self.directory.mkdir(parents=True, exist_ok=True)
        for broker in range(self.size):
            self._install(broker)
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.start(*range(self.size))
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for broker in list(self.processes):
            self.kill(broker)

    def addresses(self, listener: str = "PLAINTEXT") -> list[str]:
        """Returns each broker's `host:port` for a listener."""
        return [f"127.0.0.1:{port}" for port in self._ports[listener]]

    @property
    def bootstrap_servers(self) -> str:
        """The value of `bootstrap.servers` for a plaintext client."""
        return ",".join(self.addresses())

    def start(self, *brokers: int) -> None:
        """Starts brokers with their existing data, and waits until they serve.

        Raises `AssertionError` if a broker exits or does not start in time.
        """
        for broker in brokers:
            # Each start has its own log, so that an earlier start is not mistaken for this one.
            starts = len(list(self.directory.glob(f"broker-{broker}-*.log")))
            command = [*self._java(), "kafka.Kafka"]
            self.processes[broker] = start_process(
                self.directory, f"broker-{broker}-{starts}", [*command, str(self._config(broker))]
            )
        wait_until(lambda: all(map(self._has_started, brokers)), "Kafka starts", START_TIMEOUT_S)

    def kill(self, broker: int) -> None:
        """Sends SIGKILL to a broker, and waits until it has exited."""
        self.processes.pop(broker).kill()

    def _has_started(self, broker: int) -> bool:
        running = self.processes[broker]
        log = running.log_path.read_text(errors="replace")
        assert running.process.poll() is None, f"broker {broker} exited:\n{log[-4000:]}"
        return STARTED_MESSAGE in log

    def _java(self) -> list[str]:
        # Compression libraries extract native code into the temporary directory, and a killed JVM leaves it there.
        return [find_program("java"), *JAVA_FLAGS, f"-Djava.io.tmpdir={self.directory}"]

    def _config(self, broker: int) -> Path:
        return self.directory / f"broker-{broker}.properties"

    def _install(self, broker: int) -> None:
        """Writes a broker's configuration, and formats its storage."""
        replicas = min(self.size, 3)
        majority = replicas // 2 + 1
        properties = {
            "node.id": broker,
            "process.roles": "broker,controller",
            "log.dirs": self.directory / f"broker-{broker}",
            "listeners": ",".join(f"{name}://{self.addresses(name)[broker]}" for name in self._protocols),
            "listener.security.protocol.map": ",".join(map(":".join, self._protocols.items())),
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(
                f"{voter}@{address}" for voter, address in enumerate(self.addresses("CONTROLLER"))
            ),
            "initial.broker.registration.timeout.ms": int(START_TIMEOUT_S * 1000),
            "default.replication.factor": replicas,
            "min.insync.replicas": majority,
            "offsets.topic.num.partitions": replicas,
            "offsets.topic.replication.factor": replicas,
            "transaction.state.log.num.partitions": replicas,
            "transaction.state.log.replication.factor": replicas,
            "transaction.state.log.min.isr": majority,
            "transaction.abort.timed.out.transaction.cleanup.interval.ms": 500,
            "group.initial.rebalance.delay.ms": 0,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 8_000_000,
            **self._properties,
        }
        config = self._config(broker)
        config.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
        command = [*self._java(), "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(config)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=START_TIMEOUT_S, check=False)
        assert done.returncode == 0, f"cannot format broker {broker}:\n{done.stderr[-4000:]}"
