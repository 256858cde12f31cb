"""Two controllers under attack from a scripted child. After each test, the controllers must still serve, and only a
limited number of audit entries may have been added.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from controller.pki.signing import Ed25519Signer
from souverix.v1 import controller_pb2
from tests.process.hostile_input.hostile_child import Forger, HostileChild
from tools.lab.clients import Clients, lane_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT = "region-a"
HOSTILE = "edge-zone-h1"
HOSTILE_CONTROL = f"{HOSTILE}-control"


@dataclass
class AttackedFederation:
    """The controllers under attack, and the credentials of the scripted child."""

    federation: LocalFederation
    root: Clients
    zone: Clients

    @property
    def address(self) -> str:
        return self.root.address

    def positions(self) -> dict[tuple[str, str, str], int]:
        """Returns the number of events in effect at the root: (domain, controller, lane) -> events. Leaves out the
        audit lane and the scripted child's own domain.
        """
        event_counts = {}
        for domain in (ROOT, "edge-zone-a1"):
            request = controller_pb2.ListStreamsRequest(domain=domain)
            for stream_state in self.root.stub.ListStreams(request, timeout=DEADLINE_S).streams:
                if lane_of(stream_state) != "audit":
                    event_counts[domain, stream_state.stream.controller, lane_of(stream_state)] = stream_state.applied
        return event_counts

    def audit_entries(self) -> int:
        """Returns the number of audit entries that the root wrote for its own domain."""
        request = controller_pb2.ListStreamsRequest(domain=ROOT)
        stream_state = self.root.stub.ListStreams(request, timeout=DEADLINE_S).streams
        return sum(s.received for s in stream_state if lane_of(s) == "audit")

    def forger(self, incarnation: str = "1") -> Forger:
        """Builds batches with the child's key, which the root knows."""
        key = Ed25519Signer.load(self.federation.directory / f"{HOSTILE_CONTROL}.pem")
        return Forger(HOSTILE_CONTROL, HOSTILE, key, incarnation)

    def child(self) -> HostileChild:
        """Opens a sync stream as the scripted child."""
        return HostileChild(self.address, HOSTILE_CONTROL, HOSTILE)


@pytest.fixture(scope="module")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackedFederation]:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
        DomainPlan("edge-zone-a1", ROOT, log="sqlite"),
        DomainPlan(HOSTILE, ROOT, log="sqlite"),
    ]
    # Without TLS, a forged identity is not stopped before it reaches the checks under test.
    with LocalFederation(tmp_path_factory.mktemp("federation"), plans, setup=Setup.PLAINTEXT) as federation:
        for domain in (ROOT, "edge-zone-a1"):
            federation.start_controller(domain)
        for domain in (ROOT, "edge-zone-a1"):
            federation.wait_for_leader(domain)
            federation.wait_for_authority(domain)
        federation.install(HOSTILE)
        with Clients(federation.address(ROOT)) as root, Clients(federation.address("edge-zone-a1")) as zone:
            zone.create_policy("edge-zone-a1", "standing", "v1")
            root.wait_for_policy("edge-zone-a1", "standing", "v1")
            attacked = AttackedFederation(federation, root, zone)
            wait_until(
                lambda: sum(count for (_, _, lane), count in attacked.positions().items() if lane == "state") == 4,
                "both ends to record their build and their link's first sync",
            )
            yield attacked


@pytest.fixture(autouse=True)
def _unchanged(attacked: AttackedFederation) -> Iterator[None]:
    """Checks after each test that the controllers still serve, and that only audit entries were written."""
    before = attacked.positions()
    yield
    for domain in (ROOT, "edge-zone-a1"):
        assert attacked.federation.processes[f"{domain}/r1"].process.poll() is None
    attacked.root.create_policy(ROOT, "alive", "v1", validate_only=True)
    assert attacked.positions() == before
