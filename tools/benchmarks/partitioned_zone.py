"""A disconnected zone with a long log, and a region that has none of its events."""

import asyncio
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import grpc

from controller.eventlog.etcd.access import EtcdAccess
from controller.pki.signing import Ed25519Signer
from federation.events.identifiers import Identity, StreamId
from souverix.v1 import controller_pb2
from tools.benchmarks.report import print_progress
from tools.benchmarks.zone_log import ZoneLogWriter, write_zone_log
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.stubs import Stub

#: Maximum time for the start of the zone. It has no snapshot, so it replays the whole log, at about 40 µs per event.
ZONE_START_TIMEOUT_S = 240.0

REGION = "region-a"
ZONE = "edge-zone-a1"


def plans(sync_mode: str) -> list[DomainPlan]:
    """Returns the plans of region and zone."""
    return [
        DomainPlan(REGION, kind="region", level="regional"),
        DomainPlan(ZONE, parent=REGION, sync_mode=sync_mode, log="etcd"),
    ]


def prepare_partitioned_zone(federation: LocalFederation, events: int) -> ZoneLogWriter:
    """Syncs the zone and the region once, writes the zone's events during a partition, and saves the region's log.

    Leaves the zone stopped.
    """
    federation.start_all()
    for name in (f"{ZONE}/r1", f"{REGION}/r1", f"{REGION}/etcd"):
        federation.processes[name].stop()
    for name in (f"{REGION}-etcd", f"{REGION}-r1"):
        shutil.copytree(federation.directory / name, federation.directory / f"{name}-before")
    print_progress(f"the zone writes {events:,} events")
    return asyncio.run(_write(federation, events))


def start_zone(federation: LocalFederation) -> None:
    """Starts the zone with its long log."""
    federation.start_controller(ZONE)
    federation.wait_for_leader(ZONE, ZONE_START_TIMEOUT_S)


async def _write(federation: LocalFederation, events: int) -> ZoneLogWriter:
    controller = federation.plan(ZONE).controller
    root = next(
        line.split('"')[1]
        for line in federation.config_path(ZONE).read_text().splitlines()
        if line.startswith("root_public_key")
    )
    return await write_zone_log(
        EtcdAccess([federation.etcd_endpoint(ZONE)]),
        federation.log_prefix(ZONE),
        Identity(controller, ZONE, "1"),
        Ed25519Signer.load(federation.directory / f"{controller}.pem"),
        bytes.fromhex(root),
        events,
    )


@contextmanager
def region_from_before(federation: LocalFederation) -> Iterator[None]:
    """Runs the region with its log from before the outage."""
    for name in (f"{REGION}-etcd", f"{REGION}-r1"):
        shutil.rmtree(federation.directory / name)
        shutil.copytree(federation.directory / f"{name}-before", federation.directory / name)
    federation.start_etcd(REGION)
    federation.start_controller(REGION)
    try:
        federation.wait_for_leader(REGION)
        yield
    finally:
        federation.processes[f"{REGION}/r1"].stop()
        federation.processes[f"{REGION}/etcd"].stop()


def zone_stream_heads(federation: LocalFederation, written: ZoneLogWriter) -> dict[StreamId, int]:
    """Returns the last event of each of the zone's own streams."""
    return {
        stream: stream_state.received
        for stream, stream_state in written.state.streams.items()
        if stream.origin.controller == federation.plan(ZONE).controller
    }


#: Controller, incarnation and lane of a stream.
StreamName = tuple[str, str, int]


def applied(stub: Stub) -> dict[StreamName, int]:
    """Returns how many events of each of the zone's streams are in effect at the region."""
    listed = stub.ListStreams(controller_pb2.ListStreamsRequest(domain=ZONE))
    return {(s.stream.controller, s.stream.incarnation, s.stream.lane): s.applied for s in listed.streams}


def has_applied(stub: Stub, wanted: Mapping[StreamId, int]) -> bool:
    """Returns whether every stream is in effect up to the given event."""
    try:
        positions = applied(stub)
    except grpc.RpcError as error:
        # The restored region restarts if the zone has events that the region wrote in an earlier run.
        if error.code() is grpc.StatusCode.UNAVAILABLE:
            return False
        raise
    return all(
        positions.get((stream.origin.controller, stream.origin.incarnation, int(stream.lane)), 0) >= number
        for stream, number in wanted.items()
    )
