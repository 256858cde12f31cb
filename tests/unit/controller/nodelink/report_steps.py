"""Builds agent reports, and inspects the events that they produce."""

from souverix.trust.documents import sha256_digest
from souverix.v1 import observation_pb2
from tests.unit.controller.harness import Controller


def inventory(*chunks: bytes, hostname: str = "edge-7") -> observation_pb2.Inventory:
    parts = [observation_pb2.BlobChunk(digest=sha256_digest(c), size_bytes=len(c)) for c in chunks]
    value = observation_pb2.BlobRef(
        name="packages", digest=sha256_digest(b"".join(chunks)), size_bytes=sum(map(len, chunks)), chunks=parts
    )
    return observation_pb2.Inventory(hostname=hostname, blobs=[value])


def reports_written(controller: Controller) -> int:
    """Events of n1's reports in the log's streams of state and telemetry."""
    return sum(
        stream_state.received
        for stream, stream_state in controller.replica.state.streams.items()
        if stream.lane.name == "TELEMETRY"
    )
