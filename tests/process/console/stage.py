"""A small sample federation with many kinds of problems, for console tests and screenshots.

It has TLS and RBAC. Of its two zones, the harbour is connected and the mine is partitioned. Nothing changes by itself,
so that a page can be compared with the API.
"""

import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx

from souverix.client import Client, Context
from souverix.client.rollouts import count_wave_nodes
from souverix.fleetsim.fleet import node_names
from souverix.trust.identity import Kind
from souverix.v1 import (
    artifact_pb2,
    conflict_pb2,
    controller_pb2,
    domain_pb2,
    node_pb2,
    outage_pb2,
    rollout_pb2,
    vulnerability_pb2,
)
from tests.process.console.consoles import ConsoleUser, http_client
from tests.process.ctl import Ctl
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip
from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

TOP, REGION, HARBOUR, MINE = "global", "north", "north-harbour", "north-mine"

ADMIN, REGION_ADMIN, HARBOUR_ADMIN, MINE_ADMIN, VIEWER = "ada", "rita", "hana", "mia", "vic"

#: The only role of each user, and its domain.
ROLES = {
    ADMIN: ("fleet-admin", TOP),
    REGION_ADMIN: ("domain-admin", REGION),
    HARBOUR_ADMIN: ("domain-admin", HARBOUR),
    MINE_ADMIN: ("domain-admin", MINE),
    VIEWER: ("viewer", HARBOUR),
}

#: The number of simulated nodes, their label `site`, and their component.
SIMULATED = {HARBOUR: (14, "harbour", "sbc"), MINE: (6, "mine", "sbc"), REGION: (3, "depot", "core")}

#: Simulated nodes: one is drifting, and one is in quarantine.
NODE, SICK = f"{HARBOUR}-n07", f"{HARBOUR}-n11"

#: Real agents in the harbour. The crane is behind the relay, and the buoy has stopped.
GATEWAY, RELAY, CRANE, BUOY = "gateway-1", "relay-1", "crane-1", "buoy-1"

#: Policies of the harbour with a conflict. The region wrote channel 36, and then the harbour wrote 11.
CONTESTED = ("radio", "radar", "beacon", "sonar")

#: A fictitious vulnerability in a library on all nodes. It has no fix, so it raises no attention item.
FLAW = "CVE-2099-0001"

#: Partitions are detected quickly, but a loaded machine does not make nodes appear late.
_CONNECTIVITY = "\n[connectivity]\nautonomous_after_s = 1.0\ndelayed_rtt_s = 30.0\n"

#: The RPC timeout. A loaded machine can exceed the default.
_TIMEOUT = f"{DEADLINE_S:.0f}s"


class SampleFederation:
    """The running federation. `at` is the domain whose controller is called, by default that of the user's role."""

    def __init__(self, federation: LocalFederation, stack: ExitStack) -> None:
        self.federation = federation
        self._stack = stack
        self._links = {}
        self._clients: dict[tuple[str, str], Client] = {}
        for plan in federation.plans[1:]:
            link = stack.enter_context(LinkProxy(federation.address(plan.parent)))
            federation.parent_addresses[plan.controller] = [link.endpoint]
            self._links[plan.domain] = link

    def credentials(self, user: str = ADMIN, at: str = "") -> tuple[str, str]:
        """Returns the controller's address, and the directory of the user's certificate."""
        tls = self.federation.certificates.leaf(TOP, Kind.USER, user)
        return self.federation.server(at or ROLES[user][1]), str(tls)

    def ctl(self, user: str = ADMIN, at: str = "") -> Ctl:
        return Ctl.at(self.federation, at or ROLES[user][1], user)

    def run(self, line: str, at: str = TOP) -> Any:
        """Runs `souverixctl` as the fleet's administrator, and returns the reply as JSON."""
        return self.ctl(ADMIN, at)(*shlex.split(line), "-o", "json").json

    def client(self, user: str = ADMIN, at: str = "") -> Client:
        server, tls = key = self.credentials(user, at)
        if key not in self._clients:
            context = Context(server=server, tls=tls, timeout_s=DEADLINE_S)
            self._clients[key] = self._stack.enter_context(Client(context))
        return self._clients[key]

    def console(self, user: str = ADMIN, at: str = "") -> str:
        """Returns the address, with its key, of a user's console. The first call starts it."""
        server, tls = self.credentials(user, at)
        name = f"console-{user}-{at or ROLES[user][1]}"
        command = [sys.executable, "-m", "souverix.cli.main", "--server", server, "--tls", tls]
        command += ["--timeout", _TIMEOUT, "console"]
        running = self.federation.processes.get(f"agent/{name}")
        log = (running or self.federation.start_program(name, command)).log_path
        return str(wait_until(lambda: re.findall(r"(http://\S+)\n", log.read_text()), name)[0])

    def http(self, user: str = ADMIN, at: str = "") -> httpx.Client:
        """Returns an HTTP client that has opened a user's console."""
        address = self.console(user, at)
        client = http_client(address)
        self._stack.enter_context(client).get(address, follow_redirects=False)
        return client

    def person(self, user: str = ADMIN, at: str = "") -> ConsoleUser:
        return ConsoleUser(self.http(user, at))

    def count(self, text: str = "", at: str = TOP) -> int:
        """Returns how many nodes match a filter."""
        request = node_pb2.ListNodesRequest(domain=at, include_subtree=True, filter=text)
        return len(self.client(ADMIN, at).fetch_all(request).nodes)

    def cut(self, domain: str) -> None:
        """Partitions a zone from its parent, and waits until both ends and the root have noticed."""
        self._links[domain].cut()
        wait_until(lambda: all(self._know_of_cut(domain)), f"the cut of {domain}")

    def heal(self, domain: str) -> None:
        """Undoes `cut`."""
        self._links[domain].heal()
        # Otherwise, the controller could take up to half a minute to redial.
        list(self.client(ADMIN, domain).stream(controller_pb2.SyncNowRequest()))
        wait_until(lambda: not any(self._know_of_cut(domain)), f"the link of {domain}")

    def _know_of_cut(self, domain: str) -> Iterator[bool]:
        parent = self.federation.plan(domain).parent
        for here, there in ((domain, parent), (parent, domain)):
            peers = self.client(ADMIN, here).call(controller_pb2.ListPeersRequest()).peers
            peer = next(peer for peer in peers if peer.controller == f"{there}-control")
            yield peer.state == controller_pb2.PEER_STATE_DISCONNECTED
        request = domain_pb2.GetDomainRequest(name=f"domains/{domain}")
        for above in (parent, TOP):
            yield self.client(ADMIN, above).call(request).domain.HasField("unreachable_since_time")
        # A new federation meets the conditions above immediately, but the root lists a partition as an outage only
        # after it has been recorded.
        listing = outage_pb2.ListOutagesRequest(name=f"domains/{domain}")
        for at in (domain, TOP):
            outages = self.client(ADMIN, at).call(listing).outages
            yield any(not outage.HasField("end_time") for outage in outages)

    def request_enrollment(self, domain: str, *nodes: str) -> None:
        """Sends enrollment requests to a zone, without waiting for their approval."""
        options = ("--needs-approval", "--uses", str(len(nodes)))
        printed = self.ctl(ADMIN, domain)("create", "token", domain, *options).out
        token = re.findall(rf"{domain}\.[0-9a-f]+\.[0-9a-f]{{64}}", printed)[0]
        command = [sys.executable, "-m", "souverix.node.main", "enroll", "--token", token]
        command += ["--controller", self.federation.enrollment_address(domain), "--wait", "0"]
        command += ["--root-fingerprint", self.federation.certificates.root_fingerprint]
        for node in nodes:
            tls = self.federation.directory / node
            result = forked_programs.run([*command, "--node", node, "--tls", tls])
            assert "approv" in result.stdout + result.stderr, result


@contextmanager
def run_sample_federation(directory: Path) -> Iterator[SampleFederation]:
    """Runs the federation."""
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, TOP, kind="region", level="regional", log="sqlite"),
        DomainPlan(HARBOUR, REGION, log="sqlite"),
        DomainPlan(MINE, REGION, log="sqlite"),
    ]
    federation = LocalFederation(directory, plans, admins=[f"user:{ADMIN}"])
    with ExitStack() as stack:
        stage = SampleFederation(federation, stack)
        stack.enter_context(federation)
        with patch("tools.lab.federation.start_process", forked_programs.start_process):
            _start(stage)
        _declare(stage)
        _import_advisory(stage)
        _write_on_both_sides(stage)
        _roll_out(stage)
        _disturb(stage)
        yield stage


def _start(stage: SampleFederation) -> None:
    federation = stage.federation
    for domain in SIMULATED:
        federation.configure(domain, _CONNECTIVITY)
    federation.start_all()
    federation.start_relay(HARBOUR, RELAY)
    for domain, (count, site, component) in SIMULATED.items():
        spec = node_pb2.NodeSpec(
            kind=node_pb2.NODE_KIND_EDGE, component_type=component, tags=["voice"], labels={"site": site}
        )
        federation.create_nodes(domain, node_names(f"{domain}-n", count), spec)
        federation.start_simulated_agents(domain, count)
    quay = "--label site=quay --tag outdoor"
    stage.run(f"create node {GATEWAY} {quay} --kind gateway --component-type ibcf", HARBOUR)
    for node in (BUOY, CRANE):
        stage.run(f"create node {node} {quay} --kind edge", HARBOUR)
    version = ("--software-version", "1.4.5")
    federation.start_agent(HARBOUR, GATEWAY, *version)
    federation.start_agent(HARBOUR, BUOY, *version)
    federation.start_agent(HARBOUR, CRANE, *version, server=federation.relay_address(RELAY))
    for user, (role, domain) in ROLES.items():
        stage.run(f"create role-binding {domain}/{user} --role {role} --member user:{user}", domain)
    nodes = sum(count for count, *_ in SIMULATED.values()) + len((GATEWAY, RELAY, CRANE, BUOY))
    wait_until(lambda: stage.count("phase = ACTIVE") == nodes, "all nodes at the top")


def _declare(stage: SampleFederation) -> None:
    for source, target, kind in (
        (CRANE, GATEWAY, "signaling"),
        (NODE, BUOY, "media"),
        (GATEWAY, f"{REGION}-n1", "signaling"),
        (f"{MINE}-n1", f"{REGION}-n2", "media"),
        (f"{MINE}-n2", GATEWAY, "bypass"),
    ):
        stage.run(f"create relationship {source} {target} --type {kind}", REGION)
    stage.run(f"create policy {MINE}/base --version app=souverix-rempart-1.4.7 --yes", MINE)
    stage.run(f"create policy {HARBOUR}/outdoor --node-tag outdoor --config app:heater=on", HARBOUR)
    declared = "--version app=souverix-rempart-1.5.0 --config app:limit=400"
    stage.run(f"set desired-state {NODE} {declared}", HARBOUR)
    stage.request_enrollment(HARBOUR, "pier-1", "pier-2", "pier-3")


def _import_advisory(stage: SampleFederation) -> None:
    advisory = osv_record(
        "x_TEST-1",
        osv_affected("PyPI", "grpcio", "introduced=0"),
        aliases=[FLAW],
        summary="An invented flaw",
        severity=[{"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:N/A:N"}],
        modified=f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
    )
    archive = stage.federation.directory / "advisories.zip"
    archive.write_bytes(build_zip([advisory]))
    stage.run(f"create advisories --complete {archive}")

    def is_found(at: str) -> bool:
        request = vulnerability_pb2.FindVulnerableNodesRequest(vulnerability=FLAW)
        counts = stage.client(ADMIN, at).call(request).counts
        return bool(counts.affected) and not counts.unknown_not_read

    for at in (TOP, *SIMULATED):
        wait_until(partial(is_found, at), f"the flaw at {at}")


def _write_on_both_sides(stage: SampleFederation) -> None:
    """Creates conflicts by changing the same policies at the region and the zone during a partition."""
    for name in CONTESTED:
        policy = f"{HARBOUR}/{name} --node-tag {name} --config app:channel=1 --config app:band=5"
        stage.run(f"create policy {policy} --wait-durable {REGION}", HARBOUR)
    stage.cut(HARBOUR)
    for name in CONTESTED:
        change = f"set policy {HARBOUR}/{name} --yes --config app:band=5"
        stage.run(f"{change} --config app:channel=36", REGION)
        stage.run(f"{change} --config app:channel=11 --config app:power_dbm=17", HARBOUR)
    stage.heal(HARBOUR)
    request = conflict_pb2.ListConflictsRequest(domain=HARBOUR)
    clients = [stage.client(ADMIN, at) for at in (HARBOUR, REGION, TOP)]
    wait_until(
        lambda: all(len(client.call(request).conflicts) == len(CONTESTED) for client in clients),
        "the conflicts at all levels",
    )


def _roll_out(stage: SampleFederation) -> None:
    """Creates a completed rollout, a job that a failure has paused, and a regional rollout that runs for a day."""
    wait = partial(stage.ctl(ADMIN, HARBOUR), "wait")
    stage.run(f"set node {HARBOUR}-n14 --tag voice --tag clock", HARBOUR)
    done = "--config app:ntp=pool --soak-time 1ms --node-tag clock"
    stage.run(f"create policy {HARBOUR}/clocks {done}", HARBOUR)
    failing = "--action 'run-script recalibrate' --max-unavailable 1 -l site=quay"
    stage.run(f"create job {HARBOUR}/recalibrate {failing}", HARBOUR)
    wait("rollout", f"{HARBOUR}/clocks", "--for", "state=COMPLETED")
    wait("job", f"{HARBOUR}/recalibrate", "--for", "rollout.state=PAUSED")
    waves = "--wave 'first: 20%' --wave 'half: 50%' --soak-time 1d --node-timeout 2d"
    codecs = "--config app:codec=opus --node-tag voice"
    stage.run(f"create policy {REGION}/codecs {codecs} {waves} --yes --wait-durable {TOP}", REGION)

    def is_at_rest() -> bool:
        request = rollout_pb2.GetRolloutRequest(name=f"domains/{REGION}/policies/codecs")
        counts = stage.client().call(request).rollout.waves
        is_counted = count_wave_nodes(*counts) == sum(count for count, *_ in SIMULATED.values())
        return is_counted and counts[0].soaking == count_wave_nodes(counts[0])

    wait_until(is_at_rest, "the first wave soaks in all domains")


def _disturb(stage: SampleFederation) -> None:
    why = "--reason 'its disk reports errors' --exit-condition 'a new disk'"
    stage.run(f"set lifecycle {SICK} quarantine {why}", HARBOUR)
    stage.run(f"command ping {NODE}", HARBOUR)
    stage.federation.processes.pop(f"agent/{BUOY}").stop()
    for text in ("drift.state = DRIFTING", "phase = QUARANTINED", f"id = {BUOY} AND mode != LIVE"):
        wait_until(partial(stage.count, text), f"{text} at the top")
    stage.cut(MINE)
    _wait_for_sboms(stage)


def _wait_for_sboms(stage: SampleFederation) -> None:
    request = artifact_pb2.FindAffectedNodesRequest(domain=HARBOUR, purl="openssl")
    client = stage.client(ADMIN, HARBOUR)
    wait_until(lambda: not client.call(request).counts.unknown_not_read, "the SBOMs of the harbour")
