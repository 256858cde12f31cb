"""The longest event loop stall of a full zone during each maintenance operation, as measured by `stall_probe`.

`stall_lease_share` is the longest stall divided by the lease TTL. The part stops if the zone loses its lease, because
the remaining operations would measure the agents' reconnection instead.

Two operations differ from production. To make retention run, the zone has a small log budget and simulates disk
pressure. The generated agents cannot renew their certificates, so the CA rotation switches to the new CA, switches
back, and withdraws the new CA.
"""

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from souverix.trust.identity import Kind
from souverix.v1 import backup_pb2, policy_pb2, rotation_pb2
from tools.benchmarks.deployment import cpu_s, create_deployment, wait_until_idle
from tools.benchmarks.growth.common import TIMEOUT_S, Figures, count_indexed_nodes
from tools.benchmarks.growth.stall_probe import Stall, StallProbe, enable_health_listener
from tools.benchmarks.linked_zone import LinkedZone
from tools.benchmarks.report import print_progress
from tools.benchmarks.reports import PLANS, REGION, ROOT, ZONE
from tools.benchmarks.resident import resident_mib
from tools.benchmarks.swarm.driver import Swarm
from tools.lab.waiting import wait_until

#: An operation's background work is over once the zone has used only as much CPU as heartbeats need for `QUIET_S`.
HEARTBEAT_CORES = 0.15
QUIET_S = 3.0
SETTLE_TIMEOUT_S = 30.0

#: Connecting the agents is not part of the measurement, and takes a long time on a slow machine.
CONNECT_TIMEOUT_S = 1_800.0

#: The maximum number of unacknowledged reports.
REPORT_WINDOW = 100


def _export_backup(zone: LinkedZone) -> None:
    with zone.deployment.stub(ZONE) as stub:
        responses = stub.ExportBackup(backup_pb2.ExportBackupRequest(), timeout=TIMEOUT_S)
        if not any(response.sha256 for response in responses):
            raise RuntimeError("the backup is incomplete")


def _prune_history(zone: LinkedZone) -> None:
    deployment = zone.deployment
    with _expect_message(zone, "compacted the event log") as has_compacted:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not has_compacted() and time.monotonic() < deadline_s:
            _send_reports(zone.swarm, 1_000)
    with _expect_message(zone, "pruned expired events"):
        deployment.controller(ZONE).process.send_signal(signal.SIGUSR2)
    deployment.controller(ZONE).process.send_signal(signal.SIGUSR2)


def _change_policy(zone: LinkedZone) -> None:
    spec = policy_pb2.PolicySpec(enforced=True)
    spec.components["gateway"].configuration.update({"limit": 1})
    request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="fleet-wide", spec=spec)
    zone.deployment.call(ROOT, request)
    wait_until(
        lambda: count_indexed_nodes(zone.deployment, ZONE, "drift.state = DRIFTING") == zone.swarm.size,
        "drift on every node",
        TIMEOUT_S,
    )


def _renew_certificate(zone: LinkedZone) -> None:
    deployment = zone.deployment
    with _expect_message(zone, "certificate renewed"):
        deployment.certificates.issue(ZONE, Kind.CONTROLLER, deployment.plan(ZONE).controller)


def _rotate_ca(zone: LinkedZone) -> None:
    with zone.deployment.client(REGION) as region:

        def advance(step: rotation_pb2.RotationStep) -> None:
            _settle(zone)
            region.call(rotation_pb2.AdvanceRotationRequest(domain=ZONE, step=step, force=True))

        region.call(rotation_pb2.StartRotationRequest(domain=ZONE))
        request = rotation_pb2.GetRotationRequest(domain=ZONE)
        wait_until(lambda: region.call(request).rotation.state.signed, "the new CA", TIMEOUT_S)
        for step in (rotation_pb2.ROTATION_STEP_SWITCH, rotation_pb2.ROTATION_STEP_ROLL_BACK):
            with _expect_message(zone, "certificate renewed"):
                advance(step)
        advance(rotation_pb2.ROTATION_STEP_FINISH)


OPERATIONS: dict[str, Callable[[LinkedZone], None]] = {
    "backup": _export_backup,
    "retention": _prune_history,
    "policy": _change_policy,
    "renewal": _renew_certificate,
    "rotation": _rotate_ca,
}


def measure(agents: int = 10_000, operations: Sequence[str] = tuple(OPERATIONS)) -> Figures:
    """Connects the agents, and runs the operations in order."""
    if unknown := set(operations) - set(OPERATIONS):
        raise RuntimeError(f"unknown operation {min(unknown)}; choose from {', '.join(OPERATIONS)}")
    with _start_zone(agents) as zone:
        deployment, controller = zone.deployment, zone.deployment.controller(ZONE)
        yield f"agents_{agents}_resident_mib", resident_mib(controller.pid)
        probe, longest = StallProbe(deployment, ZONE), Stall(0, 0)
        lost_leases, lost_links = deployment.count_lost_leases(ZONE), zone.swarm.counters().lost_links
        for name in operations:
            started_cpu_s = cpu_s(controller)
            OPERATIONS[name](zone)
            _settle(zone)
            stall = probe.take_longest()
            longest = Stall(max(longest.wall_s, stall.wall_s), max(longest.net_s, stall.net_s))
            yield f"stall_{name}_s", stall.wall_s
            yield f"stall_{name}_net_s", stall.net_s
            yield f"{name}_cpu_s", cpu_s(controller) - started_cpu_s
            yield "stall_lease_share", longest.wall_s / deployment.lease_ttl_s
            yield "stall_net_lease_share", longest.net_s / deployment.lease_ttl_s
            yield "stall_lost_links", zone.swarm.counters().lost_links - lost_links
            if deployment.count_lost_leases(ZONE) > lost_leases:
                print_progress(deployment.last_lines(ZONE))
                raise RuntimeError(f"the zone lost its lease during the {name}")


@contextmanager
def _start_zone(agents: int) -> Iterator[LinkedZone]:
    with (
        create_deployment(PLANS, enrolling=(REGION, ZONE)) as deployment,
        Swarm(deployment.certificates, ZONE, deployment.address(ZONE)) as swarm,
    ):
        enable_health_listener(deployment, ZONE)
        deployment.configure(ZONE, "log.budget_mib = 1")
        for plan in PLANS:
            deployment.start_etcd(plan.domain)
        deployment.start_controller(ROOT)
        deployment.start_controller(REGION)
        controller = deployment.start_controller(ZONE, module=f"{__package__}.pruning_controller")
        print_progress(f"the zone's process ID is {controller.pid}")
        deployment.wait_for_authority(ZONE)
        zone = LinkedZone(deployment, ZONE, swarm, connect_timeout_s=CONNECT_TIMEOUT_S)
        zone.fill(agents)
        _send_reports(swarm, agents)
        _settle(zone)
        yield zone


def _send_reports(swarm: Swarm, count: int) -> None:
    swarm.report_states(range(swarm.size), count, window=REPORT_WINDOW)
    if not swarm.wait(lambda now: now.acknowledged_reports == swarm.ordered_reports, TIMEOUT_S):
        raise TimeoutError(f"the zone did not acknowledge all reports: {swarm.counters()}")


def _settle(zone: LinkedZone) -> None:
    wait_until_idle([zone.deployment.controller(ZONE)], [HEARTBEAT_CORES], QUIET_S, SETTLE_TIMEOUT_S)


@contextmanager
def _expect_message(zone: LinkedZone, message: str) -> Iterator[Callable[[], bool]]:
    """Waits after the block until the zone has logged `message` or lost its lease. Yields that condition."""

    def count() -> int:
        return zone.deployment.count_logged(ZONE, message) + zone.deployment.count_lost_leases(ZONE)

    before = count()
    yield lambda: count() > before
    wait_until(lambda: count() > before, f"the log message {message!r}", TIMEOUT_S)
