"""The chaos test's cluster and workload, with processes that switch between builds."""

import itertools
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

from controller.sync.driver import wall_ms
from souverix.client import ApiError, Client
from souverix.v1.audit_pb2 import ListAuditEntriesRequest
from souverix.v1.controller_pb2 import Controller, ListControllersRequest
from souverix.v1.node_pb2 import GetNodeRequest
from souverix.v1.policy_pb2 import CreatePolicyRequest
from tests.support.fakes.receivers import SyslogReceiver
from tools.chaos import checker, workload
from tools.chaos.air_gap import AirGap
from tools.chaos.cluster import ALL_REPLICAS, REPLICAS, Cluster, replicas_of
from tools.chaos.history import Completed, History, LoadStopped, Outcome, select
from tools.chaos.observation import watch_disks
from tools.chaos.schedule import DOMAINS, NODES, REGION, ROOT, SITE, ZONE
from tools.chaos.supervisor import Supervisor
from tools.lab.builds import CURRENT_BUILD, Build

ALL_DOMAINS = (*DOMAINS, SITE)

#: The time over which each node's limited number of commands is spread.
COMMAND_PERIOD_S = 600
CERTIFICATE_LIFE_S = 24 * 3600

#: The chaos test's properties that do not depend on its faults.
PROPERTIES = (
    checker.phantom_writes,
    checker.miscounted_commands,
    checker.mishandled_conflicts,
    checker.incomplete_bundles,
    checker.divergences,
    checker.unverified_peers,
    checker.open_alerts,
)


class MixedCluster:
    """Runs in `directory`. `build` installs the federation, and every process starts with it.

    Methods named `assert_*` check once. The others wait, and raise `TimeoutError` if the cluster is stuck.
    """

    def __init__(self, directory: Path, build: Build = CURRENT_BUILD) -> None:
        self.directory = directory
        self.cluster = Cluster(directory, planted=False, build=build)
        self.history = History(directory / "history.jsonl")
        #: Separate, because the site's writes never reach the zone.
        self.site_history = History(directory / "site-history.jsonl")
        self.supervisor = Supervisor(self.cluster, self.history)
        #: Every state mismatch that a replica has ever reported, as (replica, peer's domain).
        self.mismatches: set[tuple[str, str]] = set()
        self._air_gap = AirGap(self.cluster, self.history, self.supervisor.retry)
        self._audit_receivers = {domain: SyslogReceiver() for domain in ALL_DOMAINS}
        self._config_numbers = itertools.count(1)

    @property
    def builds(self) -> dict[str, Build]:
        """The build of each replica, by process name."""
        return {replica: self.cluster.federation.build_of(replica) for replica in ALL_REPLICAS}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Installs and starts everything, and stops it when the block ends."""
        with ExitStack() as stack:
            for domain, receiver in self._audit_receivers.items():
                stack.enter_context(receiver)
                settings = f'[audit_receiver]\naddress = "{receiver.address}"\ntls = false'
                self.cluster.federation.configure(domain, settings)
            stack.enter_context(self.cluster.running(CERTIFICATE_LIFE_S))
            self.exchange_bundles()
            with self.supervisor.background(partial(watch_disks, self.cluster, self.history), self._watch_verdicts):
                yield

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Creates policies at all four controllers, and sends commands to all agents, until the block ends."""
        writers = workload.writers(self.cluster, seed=1, duration_s=COMMAND_PERIOD_S)
        site_writer = workload.policy_writer(self.cluster, SITE, seed=1)
        tasks = [partial(writer.run, self.history) for writer in writers]
        with self.supervisor.background(*tasks, partial(site_writer.run, self.site_history)):
            self._await_writes()
            yield
        self.history.record(LoadStopped(wall_ms()))

    # Clients.

    def client(self, domain: str, *, allow_version_skew: bool = False) -> Client:
        """Returns the fleet administrator's client for a domain's controller."""
        return Client(replace(self.cluster.federation.context(domain, of=ROOT), allow_version_skew=allow_version_skew))

    def replica_client(self, replica: str) -> Client:
        """Returns the fleet administrator's client for reading from one replica. It does not retry."""
        federation, (domain, number) = self.cluster.federation, ALL_REPLICAS[replica]
        context = federation.context(domain, of=ROOT)
        return Client(replace(context, server=federation.address(domain, number), retry_for_s=0))

    def write(self, domain: str, request: Any, *, allow_version_skew: bool = False) -> None:
        """Sends a write that survives a failover to a domain's controller. Raises `ApiError`."""
        request.request_id = uuid4().hex
        with self.client(domain, allow_version_skew=allow_version_skew) as client:
            client.call(request)

    # Operations.

    def restart_with(self, build: Build, *processes: str) -> None:
        """Restarts replicas or agents one at a time. After each, all four controllers must acknowledge new writes."""
        federation = self.cluster.federation
        for name in processes:
            self.supervisor.report(f"restart {name} with {build.version}")
            federation.restart(name, build)
            self.supervisor.retry(partial(self.assert_version, name))
            self._await_writes()

    def assert_version(self, process: str) -> None:
        """Asserts that a replica or agent reports the version of the build that it was started with."""
        federation = self.cluster.federation
        version = federation.reported_version(process)
        assert version == federation.build_of(process).version, f"{process} reports the version {version!r}"

    def _await_writes(self) -> None:
        site_count = len(list_acknowledged(self.site_history))

        def assert_site_writes() -> None:
            assert len(list_acknowledged(self.site_history)) > site_count, f"{SITE} acknowledges no writes"

        self.supervisor.await_writes()
        self.supervisor.retry(assert_site_writes)

    def list_region_replicas(self) -> list[str]:
        """Returns the region's replicas, with the leader last."""
        leader = self.supervisor.leader(replicas_of(REGION))
        return sorted(replicas_of(REGION), key=lambda name: name == leader)

    def exchange_bundles(self) -> None:
        """Carries a bundle to the site, and another one back."""
        for recipient in (SITE, REGION):
            self._air_gap.deliver(self._air_gap.export(recipient))

    def reconfigure_nodes(self) -> None:
        """Changes the configuration of all nodes at the root, and waits until the root has every agent's report."""
        number = next(self._config_numbers)
        request = CreatePolicyRequest(domain=ROOT, policy_id=f"config-{number}", spec={"priority": number})
        request.spec.components["app"].configuration["number"] = number
        self.write(ROOT, request)

        def assert_applied() -> None:
            for node in NODES.values():
                twin = self.cluster.call(ROOT, GetNodeRequest(name=f"nodes/{node}")).node
                reported = {component.name: dict(component.configuration) for component in twin.actual_state.components}
                assert reported.get("app") == {"number": number}, f"{node} reports {reported}"

        self.supervisor.retry(assert_applied)

    # State verification.

    def await_verification(self) -> None:
        """Waits until both ends of every link and of the air gap have compared their states again, and they match."""
        self.supervisor.report("wait for state verification")
        since_ms = wall_ms()

        def verify_air_gap() -> None:
            self.exchange_bundles()
            self.assert_verified(REGION, SITE, since_ms)

        self.supervisor.retry(verify_air_gap)
        self.supervisor.retry(partial(self.assert_verified, ROOT, REGION, since_ms))
        self.supervisor.retry(partial(self.assert_verified, REGION, ZONE, since_ms))
        self.assert_no_mismatch_reported()

    def assert_verified(self, parent: str, child: str, since_ms: int) -> None:
        """Asserts that two controllers have each found the other's state to match since a Unix time."""
        for domain, peer in ((parent, child), (child, parent)):
            leader = self.supervisor.leader(replicas_of(REGION)) if domain == REGION else f"{domain}/r1"
            verification = self._list_controllers(leader)[peer].verification
            assert not verification.mismatch, f"{domain} reports a mismatch with {peer}"
            assert verification.verify_time.ToMilliseconds() >= since_ms, (
                f"{domain} has not verified {peer}: {verification}"
            )

    def assert_no_mismatch_reported(self) -> None:
        """Asserts that no replica has been seen to report a mismatch, even one that has cleared since."""
        assert not self.mismatches, f"state mismatches were reported: {sorted(self.mismatches)}"

    def _watch_verdicts(self, stop: threading.Event) -> None:
        with ExitStack() as stack:
            clients = {replica: stack.enter_context(self.replica_client(replica)) for replica in ALL_REPLICAS}
            while not stop.wait(2):
                for replica, client in clients.items():
                    with suppress(ApiError):  # The replica is restarting.
                        peers = client.call(ListControllersRequest()).controllers
                        self.mismatches.update((replica, peer.domain) for peer in peers if peer.verification.mismatch)

    def _list_controllers(self, replica: str) -> dict[str, Controller]:
        with self.replica_client(replica) as client:
            return {peer.domain: peer for peer in client.fetch_all(ListControllersRequest()).controllers}

    # Other checks.

    def assert_builds_listed(self) -> None:
        """Asserts that the root lists every controller with the build of its oldest replica."""
        controllers = self._list_controllers(f"{ROOT}/r1")
        for domain in ALL_DOMAINS:
            builds = [build for replica, build in self.builds.items() if ALL_REPLICAS[replica][0] == domain]
            expected = min((build.feature_level, build.version) for build in builds)
            listed = controllers[domain].build
            assert (listed.feature_level, listed.version) == expected, f"{domain} is listed with {listed}"

    def await_final_state(self) -> None:
        """Waits for convergence after the load has stopped, and asserts that nothing was lost on the way."""
        self.exchange_bundles()
        self.supervisor.settle()
        self.assert_no_write_lost()
        for domain in ALL_DOMAINS:
            self.supervisor.retry(partial(self.assert_audit_forwarded, domain))
        self.assert_no_mismatch_reported()
        self.assert_no_exception_logged()

    def assert_history_valid(self) -> None:
        """Asserts that the history has all `PROPERTIES`, and enough commands. The cluster must have stopped."""
        assert [violation for check in PROPERTIES for violation in check(self.history.events())] == []
        executions = self.cluster.executions()
        for node in NODES.values():
            assert sum(key.startswith(node) for key in executions) >= checker.MIN_COMMANDS
        write_count = len(list_acknowledged(self.history) + list_acknowledged(self.site_history))
        self.supervisor.report(f"checked {write_count} acknowledged writes and {len(executions)} command executions")

    def assert_no_write_lost(self) -> None:
        """Asserts that every acknowledged write is at all its recipients. The load must have stopped."""
        snapshots = self.supervisor.snapshots(REPLICAS)
        site_snapshots = [
            replace(snapshot, policies=dict.fromkeys(snapshot.site_policies, ""))
            for snapshot in (*snapshots, *self.supervisor.snapshots([f"{SITE}/r1"]))
            if snapshot.site_policies is not None
        ]
        lost = [
            *checker.lost_writes([*self.history.events(), *snapshots]),
            *checker.lost_writes([*self.site_history.events(), *site_snapshots]),
        ]
        assert not lost, f"acknowledged writes are lost: {lost}"

    def assert_audit_forwarded(self, domain: str) -> None:
        """Asserts that a controller has forwarded its whole audit log, and has resumed instead of starting over."""
        with self.client(domain) as client:
            entries = client.fetch_all(ListAuditEntriesRequest(domain=domain, include_subtree=True)).entries
        stored = {f"{entry.domain}/{entry.controller}/{entry.incarnation}/{entry.sequence}" for entry in entries}
        forwarded = [entry["id"] for entry in self._audit_receivers[domain].entries()]
        assert stored, f"{domain} has no audit entries"
        assert stored <= set(forwarded), f"{domain} has not forwarded {sorted(stored.difference(forwarded))}"
        assert forwarded.count(forwarded[0]) == 1, f"{domain} has forwarded its audit log again from the start"

    def assert_no_exception_logged(self) -> None:
        """Asserts that no process has logged a traceback, as a background task does when it fails and is retried."""
        logs = [path.name for path in self.directory.glob("*.log") if "Traceback" in path.read_text()]
        assert not logs, f"there are tracebacks in {logs}"


def list_acknowledged(history: History) -> list[str]:
    """Returns the keys of the acknowledged writes."""
    return [write.key for write in select(history.events(), Completed) if write.outcome is Outcome.ACKNOWLEDGED]
