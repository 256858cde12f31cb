"""Saves the contents of a simulated Kafka cluster, and runs an exporter for each record format."""

import json
from pathlib import Path
from typing import Any

from souverix.export.exporter import Exporter
from souverix.export.main import serve
from souverix.export.port import Record, Topic, TopicInfo
from souverix.export.settings import load_settings
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import Host
from tests.process.released_files.recording import Recording
from tests.support.fakes.memory_kafka import MemoryKafka
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

FORMATS = ("protobuf", "json")

#: The user as which the exporters read.
USER = "exporter"


def start_exporter(fleet: Fleet, kafka: MemoryKafka, record_format: str) -> Host:
    """Starts an exporter of the root domain, which runs until the fleet stops."""

    async def serve_exporter(settings_file: Path) -> None:
        await serve(Exporter(load_settings(settings_file), kafka.connect), RecordingTelemetry())

    host = Host(f"export-{record_format}", fleet.directory, serve_exporter, fleet.root)
    host.settings_file.touch()
    settings = {
        "domain": fleet.root.name,
        "format": record_format,
        "controller.addresses": [fleet.root.address],
        "controller.server_name": fleet.root.server_name,
        "controller.tls": str(fleet.credentials_of(USER)),
        "kafka.brokers": ["kafka.example:9093"],
    }
    fleet.launch(host, settings)
    return host


def save_cluster(recording: Recording, kafka: MemoryKafka, record_format: str) -> None:
    """Writes the topics and records. Checkpoints are compacted, and values are hexadecimal."""
    records = [record for record in kafka.records if record.topic is not Topic.CHECKPOINTS]
    records += kafka.compact(Topic.CHECKPOINTS).values()
    cluster = {
        "transactional_ids": list(kafka.writers),
        "topics": {topic: list(info) for topic, info in kafka.topics.items()},
        "records": [
            [record.topic, record.key, record.value and record.value.hex(), record.headers] for record in records
        ],
    }
    recording.write(f"kafka/{record_format}.json", json.dumps(cluster))


def load_cluster(recording: Recording, record_format: str) -> MemoryKafka:
    cluster: dict[str, Any] = json.loads((recording / f"kafka/{record_format}.json").read_text())
    kafka = MemoryKafka()
    kafka.writers = {transactional_id: [] for transactional_id in cluster["transactional_ids"]}
    kafka.topics = {Topic(name): TopicInfo(*info) for name, info in cluster["topics"].items()}
    kafka.records = [
        Record(Topic(topic), key, value and bytes.fromhex(value), [tuple(header) for header in headers])
        for topic, key, value, headers in cluster["records"]
    ]
    return kafka
