"""Encodes API messages as CloudEvents, in the binary content mode of the Kafka protocol binding (version 1.0.2).

The CloudEvents SDK is not used for this, because version 2.2.0 encodes a deletion as an empty value and not as a
tombstone.
"""

import json
import logging
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

from google.protobuf import json_format
from google.protobuf.message import Message

from souverix.export.metrics import ExportMetrics
from souverix.export.port import Record, Topic
from souverix.unknown_fields import has_unknown_fields
from souverix.v1 import export_pb2

#: The event type of a tombstone. The type of any other event is the full name of its protobuf message.
DELETION_TYPE = "souverix.v1.Deletion"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class EventEncoder:
    """Creates one exporter's records for one topic."""

    topic: Topic
    #: The exporter's identity, "{trust domain}/{domain}".
    source: str
    #: "protobuf" or "json".
    format: str
    max_record_bytes: int
    metrics: ExportMetrics

    def encode(self, name: str, data: Message | None, event_id: str = "") -> Record:
        """Returns the record for the resource `name`, or its tombstone if `data` is None.

        Data that cannot be exported is reported, and replaced with an `OmittedRecord`. Skipping it would leave an
        outdated value in the topic, and retrying it would block all other resources.
        """
        event_id = event_id or uuid.uuid4().hex
        try:
            record = self._build_record(name, data, event_id)
        except (json_format.Error, ValueError) as error:
            reason = f'it cannot be represented in JSON ({str(error)[:200]}); use format = "protobuf"'
        else:
            if data is None or record.size_bytes <= self.max_record_bytes:
                return record
            reason = (
                f"its size of {record.size_bytes} bytes exceeds the limit of {self.max_record_bytes}; "
                "increase the topic's max.message.bytes"
            )
        _log.error("%s: omitted %s (event %s), because %s", self.topic, name, event_id, reason)
        self.metrics.count_omitted_records(1, self.topic)
        return self._build_record(name, export_pb2.OmittedRecord(reason=reason), event_id)

    def _build_record(self, name: str, data: Message | None, event_id: str) -> Record:
        key = f"{self.source}/{name}"
        headers = [
            ("ce_specversion", "1.0"),
            ("ce_id", event_id),
            ("ce_source", f"souverix://{self.source}"),
            ("ce_subject", name),
            ("ce_time", datetime.now(UTC).isoformat(timespec="milliseconds")),
            ("ce_type", DELETION_TYPE if data is None else data.DESCRIPTOR.full_name),
        ]
        if data is None:
            return Record(self.topic, key, None, headers)
        headers.append(("content-type", f"application/{self.format}"))
        if self.format == "json":
            if has_unknown_fields(data):  # JSON needs field names, which only a newer exporter knows.
                headers.append(("ce_incomplete", "true"))
            value = json.dumps(json_format.MessageToDict(data), separators=(",", ":")).encode()
        else:
            value = data.SerializeToString()
        return Record(self.topic, key, value, headers)
