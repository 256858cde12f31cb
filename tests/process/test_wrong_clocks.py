"""Real processes with mTLS and temporary clock skew recover once their clocks are corrected."""

import contextlib
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from controller.pki.key_store import KeyStore
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, ZONE, NODE = "global", "edge-zone-a1", "n1"
TREE = [DomainPlan(ROOT, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
DAY_S = 86_400


@dataclass(slots=True)
class DatedFederation(LocalFederation):
    """A federation in which each controller's clock can be skewed independently."""

    def set_ahead(self, domain: str, ahead_s: int) -> None:
        """Sets a domain controller's clock ahead by the given amount."""
        staged = self._ahead(domain).with_suffix(".new")
        staged.write_text(str(ahead_s))
        staged.replace(self._ahead(domain))

    def _ahead(self, domain: str) -> Path:
        return self.directory / f"{domain}.ahead"

    def _start(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> RunningProcess:
        domain = name.partition("/")[0]
        if any(plan.domain == domain for plan in self.plans):
            if not self._ahead(domain).exists():
                self.set_ahead(domain, 0)
            python, module = command[0], command[3:]
            assert list(command[:3]) == [sys.executable, "-P", "-m"]
            command = [python, "-m", "tests.process.skewed_clock", str(self._ahead(domain)), *module]
        # Zero-argument `super` fails here, because `slots=True` replaces the dataclass with a new class.
        return super(DatedFederation, self)._start(name, command, environment)


@dataclass
class ClockHarness:
    """The running federation, and its operators."""

    federation: DatedFederation
    root: Clients
    zone: Clients

    def is_live(self) -> bool:
        request = node_pb2.ListNodesRequest(domain=ZONE)
        nodes = self.zone.stub.ListNodes(request, timeout=DEADLINE_S).nodes
        return [n.connectivity.link.mode for n in nodes] == [connectivity_pb2.CONNECTIVITY_MODE_LIVE]


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClockHarness]:
    federation = DatedFederation(tmp_path_factory.mktemp("federation"), TREE)
    with federation, contextlib.ExitStack() as stack:
        federation.start_all()
        top, zone = (
            stack.enter_context(Clients(federation.address(domain), federation.client_tls(domain)))
            for domain in (ROOT, ZONE)
        )
        federation.start_agent(ZONE, NODE, "--report-interval", "0.5")
        running = ClockHarness(federation, top, zone)
        wait_until(running.is_live, "the node live")
        yield running


def test_upstream_command_is_delivered_by_a_zone_whose_clock_is_an_hour_ahead(harness: ClockHarness) -> None:
    """By the zone's clock, the command would have expired long ago."""
    harness.federation.set_ahead(ZONE, 3_600)
    try:
        command = harness.root.stub.IssueCommand(
            command_pb2.IssueCommandRequest(
                targets=command_pb2.Targets(nodes=[NODE]), action=command_pb2.Action(ping=command_pb2.Ping())
            ),
            timeout=DEADLINE_S,
        ).command
        request = command_pb2.GetCommandRequest(name=command.name)

        def done() -> command_pb2.Command | None:
            found = harness.root.stub.GetCommand(request, timeout=DEADLINE_S).command
            return found if found.done else None

        ended = wait_until(done, "the end of the command")
        assert ended is not None
        [delivery] = harness.root.deliveries(command.name)
        assert delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED, delivery
    finally:
        harness.federation.set_ahead(ZONE, 0)


def test_writes_use_the_current_time_after_a_fast_clock_is_corrected(harness: ClockHarness) -> None:
    harness.federation.set_ahead(ZONE, DAY_S)
    harness.zone.create_policy(ZONE, "ahead", "1")
    harness.federation.set_ahead(ZONE, 0)
    harness.zone.create_policy(ZONE, "right", "1")
    right = harness.zone.policy(ZONE, "right")
    assert right is not None
    assert right.update_time.ToDatetime(UTC) < datetime.now(UTC) + timedelta(seconds=1)

    def corrected() -> bool:
        ahead = harness.zone.policy(ZONE, "ahead")
        return ahead is not None and ahead.update_time.ToDatetime(UTC) < datetime.now(UTC)

    wait_until(corrected, "the time of what was written ahead")


def test_certificate_renewed_under_a_fast_clock_is_valid_after_correction(harness: ClockHarness) -> None:
    federation = harness.federation
    files = KeyStore(federation.data_dir(ZONE)).tls_files
    issued = files.read()
    federation.set_ahead(ZONE, 6 * DAY_S)
    wait_until(lambda: files.read() != issued, "a renewal, as if days had passed")
    federation.set_ahead(ZONE, 0)
    files.read().verify(datetime.now(UTC))
    with Clients(federation.address(ZONE), federation.client_tls(ZONE)) as newcomer:
        newcomer.create_policy(ZONE, "after", "1")
    harness.root.wait_for_policy(ZONE, "after", "1")
    wait_until(harness.is_live, "the node live again")
