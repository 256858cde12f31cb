"""Generates node records quickly, by filling in templates of the load generator's nodes."""

import random
import time
from functools import cache
from itertools import count

from federation.events import aspects
from federation.events.identifiers import Aspect
from souverix.internal.v1 import event_pb2
from souverix.node.host.packages import Blob, DebianPackage, Packages, build_packages_blob
from souverix.node.host.sbom import build_sbom_blob
from tools.benchmarks.swarm import nodes

NODE_ID_FORMAT = "site-%07d"

#: The load generator's tags, labels and desired states repeat after this many nodes.
TEMPLATES = 120

#: Nodes with the same operating system image share their package list and SBOM.
IMAGES = 3
PACKAGES_PER_IMAGE = 400

_STARTED_S = int(time.time())
_DAY_S = 86_400

_report_sequences = count(1)


def build_node(domain: str, number: int, *, has_serial: bool) -> dict[Aspect, event_pb2.Event]:
    """Returns the records of a new node, as events without a subject or timestamp."""
    templates = _serialize_templates(number % TEMPLATES)
    events = {aspect: event_pb2.Event.FromString(data) for aspect, data in templates.items()}
    events[aspects.PLACEMENT].placement.domain = domain
    events[aspects.NODE_SPEC].node_spec.hardware.serial = random.randbytes(8).hex() if has_serial else ""
    inventory = events[aspects.INVENTORY].inventory
    inventory.hostname = NODE_ID_FORMAT % number
    inventory.disks[0].serial = random.randbytes(6).hex()
    _fill_report(events[aspects.ACTUAL_STATE], number)
    return events


def build_report(number: int) -> event_pb2.Event:
    """Returns a report in which a node's gauges have new values within their limits, and its state is unchanged."""
    event = event_pb2.Event.FromString(_serialize_templates(number % TEMPLATES)[aspects.ACTUAL_STATE])
    _fill_report(event, number)
    return event


def get_chunk(digest: str) -> bytes:
    """Returns a chunk of a blob that the inventories reference."""
    blobs = (blob for image in range(IMAGES) for blob in _build_blobs(image))
    return next(blob.chunks[digest] for blob in blobs if digest in blob.chunks)


def _fill_report(event: event_pb2.Event, number: int) -> None:
    event.report_source, event.report_sequence = f"{number:032x}", next(_report_sequences)
    report = event.actual_state
    now_s, runtime, component = int(time.time()), report.runtime, report.components[0]
    update, updated_s = component.updates[0], _STARTED_S - _DAY_S - number
    update.start_time.seconds = updated_s - 30
    report.last_applied_time.seconds = update.update_time.seconds = updated_s
    report.report_time.seconds = runtime.last_heartbeat_time.seconds = now_s
    runtime.uptime.seconds = now_s - updated_s
    runtime.battery_pct = random.randrange(40, 101)
    component.values["sessions"] = str(random.randrange(5000))
    component.values["temperature_c"] = f"{random.uniform(35, 55):.1f}"


@cache
def _serialize_templates(number: int) -> dict[Aspect, bytes]:
    # The root checks a link that changed recently for flapping, which is not part of a steady state.
    request, yesterday = nodes.create_node_request(number), {"seconds": _STARTED_S - _DAY_S}
    inventory = nodes.inventory(number)
    inventory.observe_time.seconds = _STARTED_S
    inventory.blobs.extend(blob.reference for blob in _build_blobs(number % IMAGES))
    link = {"mode": "CONNECTIVITY_MODE_LIVE", "since": yesterday, "last_seen_time": yesterday}
    events: dict[Aspect, event_pb2.Event] = {
        aspects.PLACEMENT: event_pb2.Event(placement={"epoch": 1}),
        aspects.EXISTENCE: event_pb2.Event(existence={"exists": True, "time": yesterday}),
        aspects.NODE_SPEC: event_pb2.Event(node_spec=request.spec),
        aspects.DESIRED_STATE: event_pb2.Event(desired_state=request.desired_state),
        aspects.ACTUAL_STATE: event_pb2.Event(actual_state=nodes.actual_state(number)),
        aspects.INVENTORY: event_pb2.Event(inventory=inventory),
        aspects.LIFECYCLE: event_pb2.Event(lifecycle={"phase": "LIFECYCLE_PHASE_ACTIVE"}),
        aspects.LINK_STATE: event_pb2.Event(link_state=link),
    }
    return {aspect: event.SerializeToString() for aspect, event in events.items()}


@cache
def _build_blobs(image: int) -> tuple[Blob, Blob]:
    names = (f"package-{number}" for number in range(PACKAGES_PER_IMAGE))
    packages = Packages(tuple(DebianPackage(name, "amd64", f"1.{image}") for name in names))
    package_list, sbom = build_packages_blob(packages), build_sbom_blob(packages, nodes.inventory(0).os)
    assert package_list is not None
    assert sbom is not None
    return package_list, sbom
