"""Simulated controllers for a wide fleet in which a few zones have problems.

A `SimulatedRegion` also simulates its zones: it signs their events with their own keys, and records their links. Its
parent cannot tell the difference, and a thousand zones need only one state machine and one connection.
"""

import time
from collections.abc import Iterable, Iterator
from functools import partial

from controller.fleet.skew.builds import get_build_key
from controller.fleet.twin.hops import Hop, get_link_key
from controller.pki.signing import Ed25519Signer
from controller.replica.children import build_child_declaration
from controller.sync.driver import wall_ms
from federation.events.identifiers import Identity, get_controller_id_for_domain
from federation.writes.domains import declare_domain
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, connectivity_pb2, lifecycle_pb2, node_pb2
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL, VERSION
from tools.benchmarks.growth.simulated_zone import Record, SimulatedZone, ZoneConfig
from tools.benchmarks.swarm.nodes import actual_state, create_node_request

#: Of every `PERIOD` zones, one is partitioned, one has a failed node, and one has a drifting node.
PERIOD = 50
PARTITIONED, FAILED, DRIFTING = 3, 5, 7

ZONES_PER_COMMIT = 100


def zone_id(zone: int) -> str:
    """Returns the domain ID of a zone."""
    return f"z{zone:04}"


def build_nodes(zone: int, count: int) -> Iterator[Record]:
    """Yields the records of a zone's connected nodes."""
    since = {"seconds": int(time.time()) - 3600}
    link = connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_LIVE", since=since, last_seen_time=since)
    for number in range(count):
        request, report = create_node_request(zone + number), build_report(zone, number)
        node = report[0]
        yield node, "placement", records_pb2.Placement(domain=zone_id(zone), epoch=1)
        yield node, "existence", records_pb2.Existence(exists=True, time=since)
        yield node, "node_spec", node_pb2.NodeSpec(kind=request.spec.kind, component_type="gateway")
        yield node, "desired_state", request.desired_state
        yield node, "lifecycle", lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_ACTIVE")
        yield node, "link_state", link
        yield report


def build_report(zone: int, number: int = 0, *, has_failed: bool = False) -> Record:
    """Returns a new report of one of a zone's nodes. The first node has the zone's problem, if there is one."""
    report, problem = actual_state(zone + number), None if number else zone % PERIOD
    report.report_time.FromMilliseconds(wall_ms())
    if has_failed or problem == FAILED:
        report.runtime.health = report.components[0].health = node_pb2.RUNTIME_HEALTH_FAILED
    if problem == DRIFTING:
        report.components[0].version = "1.4.6"
    return f"{zone_id(zone)}-gw-{number}", "actual_state", report


class SimulatedRegion(SimulatedZone):
    """A regional controller and its zones, which are identified by number."""

    def __init__(self, config: ZoneConfig) -> None:
        super().__init__(config)
        self._zone_signers: dict[int, Ed25519Signer] = {}
        self._principal = f"controller:{config.identity.controller}"

    def add_zones(self, zones: range, nodes_per_zone: int) -> None:
        """Registers zones, and writes their nodes and link states. The region must have synced with its parent."""
        for start in range(0, len(zones), ZONES_PER_COMMIT):
            batch = zones[start : start + ZONES_PER_COMMIT]
            self._register(batch)
            for zone in batch:
                self.write_in(zone, build_nodes(zone, nodes_per_zone))
            self.set_links(batch, is_up=True)
        self.set_links((zone for zone in zones if zone % PERIOD == PARTITIONED), is_up=False)

    def write_in(self, zone: int, records: Iterable[Record]) -> None:
        """Writes records about a zone's nodes as that zone's controller."""
        domain = zone_id(zone)
        identity = Identity(get_controller_id_for_domain(domain), domain, "1")
        signer = self._zone_signers[zone]
        self._write_records(Proposal(self._state, identity, self._clock, signer, wall_ms()), records)

    def set_links(self, zones: Iterable[int], *, is_up: bool) -> None:
        """Records that zones have connected or disconnected."""
        proposal, now = self._propose(), {"seconds": int(time.time())}
        state = records_pb2.PEER_LINK_STATE_UP if is_up else records_pb2.PEER_LINK_STATE_DOWN
        link = records_pb2.PeerLink(state=state, last_heard_time=now, time=now)
        for domain in map(zone_id, zones):
            hop = Hop(self._identity.controller, get_controller_id_for_domain(domain), domain)
            proposal.write(*get_link_key(hop), link, principal=self._principal)
        self._commit(proposal)

    def _register(self, zones: range) -> None:
        proposal, table = self._propose(), self._state.authority
        write = partial(proposal.write, principal=self._principal)
        for zone in zones:
            signer = self._zone_signers[zone] = Ed25519Signer.generate()
            declaration = build_child_declaration(
                zone_id(zone),
                table.records[self.domain],
                signer.public_key,
                authority_pb2.AUTHORITY_LEVEL_LOCAL,
                "simulated",
            )
            declare_domain(write, declaration, table.get_term(self.domain), proposal.wall_ms)
            build = Build(version=VERSION, feature_level=FEATURE_LEVEL)
            write(*get_build_key(declaration.domain), build)
        self._commit(proposal)
