"""The chaos test's cluster and workload, with processes that switch between builds."""

import itertools
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from os import environ
from pathlib import Path
from typing import Any
from uuid import uuid4

from controller.sync.driver import wall_ms
from souverix.client import ApiError, Client
from souverix.v1.audit_pb2 import ListAuditEntriesRequest
from souverix.v1.controller_pb2 import Controller, GetStatusRequest, ListControllersRequest
from souverix.v1.node_pb2 import GetNodeRequest
from souverix.v1.policy_pb2 import CreatePolicyRequest
from tests.release.upgrade.builds import CURRENT_BUILD, Build
from tests.support.fakes.receivers import SyslogReceiver
from tests.support.processes import forked_programs
from tools.chaos import checker, workload
from tools.chaos.air_gap import AirGap
from tools.chaos.cluster import ALL_REPLICAS, REPLICAS, Cluster, replicas_of
from tools.chaos.history import Completed, History, LoadStopped, Outcome, select
from tools.chaos.observation import watch_disks
from tools.chaos.schedule import DOMAINS, NODES, REGION, ROOT, SITE, ZONE
from tools.chaos.supervisor import Supervisor

ALL_DOMAINS = (*DOMAINS, SITE)

#: The time over which each node's limited number of commands is spread.
COMMAND_PERIOD_S = 600
CERTIFICATE_LIFE_S = 24 * 3600


class MixedCluster:
    """Runs in `directory`. Every process starts with the current build.

    Methods named `assert_*` check once. The others wait, and raise `TimeoutError` if the cluster is stuck.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cluster = Cluster(directory, planted=False)
        self.history = History(directory / "history.jsonl")
        #: Separate, because the site's writes never reach the zone.
        self.site_history = History(directory / "site-history.jsonl")
        self.supervisor = Supervisor(self.cluster, self.history)
        #: The build of each replica, by process name.
        self.builds = dict.fromkeys(ALL_REPLICAS, CURRENT_BUILD)
        #: Every state mismatch that a replica has ever reported, as (replica, peer's domain).
        self.mismatches: set[tuple[str, str]] = set()
        self._air_gap = AirGap(self.cluster, self.history, self.supervisor.retry)
        self._audit_receivers = {domain: SyslogReceiver() for domain in ALL_DOMAINS}
        self._config_numbers = itertools.count(1)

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

    def run_ctl(self, build: Build, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a build's `souverixctl` against the root."""
        context = self.cluster.federation.context(ROOT)
        options = (f"--server={context.server}", f"--tls={context.tls}", "--timeout=60s")
        command = [sys.executable, "-P", "-m", "souverix.cli.main", *options, *arguments]
        environment = {**environ, **build.environment, "COLUMNS": "1000"}
        if build == CURRENT_BUILD:
            return forked_programs.run(command, environment)
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    # Operations.

    def restart_with(self, build: Build, *processes: str) -> None:
        """Restarts replicas or agents one at a time. After each, all four controllers must acknowledge new writes."""
        federation = self.cluster.federation
        for name in processes:
            self.supervisor.report(f"restart {name} with {build.version}")
            federation.processes.pop(name).stop()
            federation.environments[name] = build.environment
            self.cluster.start(name)
            if name in ALL_REPLICAS:
                self.builds[name] = build
            self.supervisor.retry(partial(self._assert_version, name, build.version))
            self._await_writes()

    def _assert_version(self, process: str, expected: str) -> None:
        if process in ALL_REPLICAS:
            with self.replica_client(process) as client:
                version = client.call(GetStatusRequest()).version
        else:
            log = self.cluster.federation.processes[process].log_path.read_text()
            version = re.findall(r"agent_started .*version=(\S+)", log)[-1].strip('"')
        assert version == expected, f"{process} runs {version}"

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
