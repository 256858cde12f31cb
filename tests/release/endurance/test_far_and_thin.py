"""Sync, relays, agents, the CLI and payloads make progress over unreliable, low-bandwidth, high-latency links.

    operator ~~ global ~~ zone ~~ relay -- agent
                           ~~ agent

Each `~~` is such a link, with TLS and the default timers. The test data is incompressible, so comparing its size with
the bytes sent reveals retransmissions.
"""

import base64
import io
import json
import os
import tarfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from controller.config.sections import AgentsSection, LogSection
from souverix.trust.documents import sha256_digest
from souverix.trust.identity import Kind
from souverix.v1 import connectivity_pb2, node_pb2, policy_pb2
from tests.process.ctl import Ctl
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

ROOT, ZONE = "global", "zone"
NODES = RELAY, BEHIND_RELAY, ALONE = "relay-1", "edge-1", "edge-2"
LIVE, DELAYED = connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS

NOT_CONNECTED = "not connected to the parent"

MIN_NEW_SHARE = 0.7
#: Each transfer fills its link for this long.
TRANSFER_S = 50
CONFIGURATION_BYTES = 60_000
#: Random bytes in one policy of the zone's backlog.
POLICY_BYTES = 40_000
#: One disconnect when the links become slow, and one in the middle of a transfer.
CUTS = 2
PATIENCE_S = 400.0


class Line(NamedTuple):
    bytes_per_s: int
    round_trip_s: float
    #: The mode of a node at its end, while the line is idle.
    mode: int


#: 32 kbit/s with a round trip of 0.6 s, and 256 kbit/s with 5 s.
LINES = (Line(4_000, 0.6, LIVE), Line(32_000, 5.0, DELAYED))


@dataclass
class SlowLinkFederation:
    """A federation whose links are all of one kind."""

    line: Line
    federation: LocalFederation
    links: dict[str, LinkProxy]
    #: How often the zone found no parent while both started.
    early_sync_failures: int = 0

    @property
    def transfer_bytes(self) -> int:
        return TRANSFER_S * self.line.bytes_per_s

    def ctl(self, domain: str = ROOT, server: str = "") -> Ctl:
        operator = self.federation.certificates.leaf(domain, Kind.USER, "operator")
        name = self.federation.certificates.server_name(domain)
        server = server or self.federation.address(domain)
        return Ctl(server, SOUVERIX_TLS=str(operator), SOUVERIX_SERVER_NAME=name)

    def clients(self, domain: str) -> Clients:
        return Clients(self.federation.address(domain), self.federation.client_tls(domain))

    def mode(self, node: str) -> int:
        """The mode that the root shows; 0 if it knows none."""
        with self.clients(ROOT) as root, suppress(grpc.RpcError):
            request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
            return int(root.stub.GetNode(request).node.connectivity.link.mode)
        return 0

    def has_inventory(self, node: str) -> bool:
        with self.clients(ROOT) as root, suppress(grpc.RpcError):
            request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
            found = root.stub.GetNode(request).node
            return bool(found.HasField("inventory") and found.connectivity.link.mode == LIVE)
        return False

    def logged(self, process: str, text: str) -> int:
        return self.federation.processes[process].log_path.read_text().count(text)

    def past_modes(self, node: str) -> list[int]:
        """The modes that the zone has recorded, the newest first."""
        with self.clients(ZONE) as zone:
            request = node_pb2.ListEventsRequest(node=node, aspects=["link_state"])
            events = zone.stub.ListEvents(request).events
        return [connectivity_pb2.ConnectivityMode.Value(event.record.document["mode"]) for event in events]

    def start_agent(self, node: str, server: str) -> None:
        directory = self.federation.directory / f"gateway-{node}"
        directory.mkdir()
        settings = directory.with_suffix(".toml")
        settings.write_text(f"[components.gateway]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{directory}' }}\n")
        self.federation.start_agent(ZONE, node, "--config", str(settings), server=server)

    def release(self, name: str) -> tuple[Path, bytes]:
        """Returns an archive of the size of a transfer, and the content of its file."""
        content = os.urandom(self.transfer_bytes)
        path = self.federation.directory / f"{name}.tar.gz"
        with tarfile.open(path, "w:gz") as archive:
            member = tarfile.TarInfo("program")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
        return path, content

    @contextmanager
    def transfer(self, link: str, direction: str, new_bytes: int) -> Iterator[Callable[[], None]]:
        """Yields a function that waits for the middle of a transfer and cuts the link. Checks the bytes at the end."""
        proxy = self.links[link]
        before_bytes = getattr(proxy, direction)

        def sent_bytes() -> int:
            return int(getattr(proxy, direction) - before_bytes)

        def cut() -> None:
            wait_until(lambda: sent_bytes() > new_bytes / 2, f"half of {link}'s bytes", PATIENCE_S)
            proxy.reset_connections()

        yield cut
        share = new_bytes / sent_bytes()
        print(f"{self.line}: {share:.0%} of the {direction} on the link of {link} were new")  # noqa: T201
        assert MIN_NEW_SHARE <= share <= 1, (self.line, link, direction)


@contextmanager
def running_site(directory: Path, line: Line) -> Iterator[SlowLinkFederation]:
    plans = [DomainPlan(ROOT, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
    federation = LocalFederation(
        directory,
        plans,
        lease_ttl_s=LogSection().lease_ttl_s,
        heartbeat_interval_s=AgentsSection().heartbeat_interval_s,
    )
    with ExitStack() as stack:
        ends = {"operator": ROOT, ZONE: ROOT, RELAY: ZONE, ALONE: ZONE}
        links = {name: stack.enter_context(LinkProxy(federation.address(domain))) for name, domain in ends.items()}
        federation.parent_addresses[f"{ZONE}-control"] = [links[ZONE].endpoint]
        stack.enter_context(federation).start_all()
        site = SlowLinkFederation(line, federation, links)
        federation.start_relay(ZONE, RELAY, server=links[RELAY].endpoint)
        site.start_agent(BEHIND_RELAY, federation.relay_address(RELAY))
        site.start_agent(ALONE, links[ALONE].endpoint)
        # The inventories are those of this host, whose size is unknown. So they cross the links while these are fast.
        for node in NODES:
            wait_until(partial(site.has_inventory, node), f"the inventory of {node}")
        site.early_sync_failures = site.logged(f"{ZONE}/r1", NOT_CONNECTED)
        for link in links.values():
            link.slow(line.bytes_per_s)
            link.delay(line.round_trip_s)
            link.reset_connections()
        yield site


def side_by_side(*works: Callable[[], object]) -> None:
    with ThreadPoolExecutor(len(works)) as pool:
        for future in [pool.submit(work) for work in works]:
            future.result()


def upload_from_afar(site: SlowLinkFederation) -> None:
    path, _ = site.release("from-afar")
    ctl = site.ctl(server=site.links["operator"].endpoint)
    with (
        site.transfer("operator", "request_bytes", site.transfer_bytes) as cut,
        ctl.start("create", "payload", str(path)) as upload,
    ):
        try:
            cut()
            assert upload.wait(PATIENCE_S) == 0
        finally:
            upload.kill()
    digest = sha256_digest(path.read_bytes())
    assert "PRESENT" in site.ctl()("get", "payload", digest, "-o", "json").out
    assert ALONE in ctl("get", "nodes").out


def send_backlog(site: SlowLinkFederation) -> None:
    """Sends a backlog. The concurrent payload transfer on the same link causes the disconnect."""
    names = [f"backlog-{number}" for number in range(site.transfer_bytes // POLICY_BYTES)]
    with (
        site.transfer(ZONE, "request_bytes", len(names) * POLICY_BYTES),
        site.clients(ZONE) as zone,
        site.clients(ROOT) as root,
    ):
        for name in names:
            spec = policy_pb2.PolicySpec(tags=["none"])
            spec.components["app"].configuration.update({"noise": random_text(POLICY_BYTES)})
            zone.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id=name, spec=spec))
        wait_until(lambda: root.policy(ZONE, names[-1]), "the backlog at the root", PATIENCE_S)
        assert all(root.policy(ZONE, name) for name in names)


def random_text(size_bytes: int) -> str:
    return base64.b64encode(os.urandom(size_bytes)).decode()


def update_nodes(site: SlowLinkFederation) -> None:
    ctl, (path, content) = site.ctl(), site.release("gateway")
    ctl("create", "payload", str(path))
    ctl(
        *("create", "artifact", f"{ROOT}/gateway", "--kind", "package", "--component", "gateway"),
        *("--component-version", "2.0", "--digest", sha256_digest(path.read_bytes())),
    )
    ctl("set", "domain", ROOT, "--observe-only")
    ctl("create", "policy", f"{ROOT}/release", "--version", "gateway=2.0", "--yes")
    with ExitStack() as transfers:
        cuts = [
            transfers.enter_context(site.transfer(link, "reply_bytes", site.transfer_bytes))
            for link in (ZONE, RELAY, ALONE)
        ]
        ctl("set", "domain", ROOT, "--no-observe-only")
        command = ("command", "apply-desired", BEHIND_RELAY, ALONE, "--ttl", "15m", "--wait")
        with ctl.start(*command) as waiting:
            try:
                side_by_side(*cuts)
                assert waiting.wait(PATIENCE_S) == 0
            finally:
                waiting.kill()
    for node in (BEHIND_RELAY, ALONE):
        installed = site.federation.directory / f"gateway-{node}" / "current" / "program"
        assert installed.read_bytes() == content


def configure_node(site: SlowLinkFederation, node: str, link: str) -> None:
    document = {"noise": random_text(CONFIGURATION_BYTES * 3 // 4)}
    path = site.federation.directory / f"{node}.json"
    path.write_text(json.dumps(document))
    stored = site.federation.directory / f"gateway-{node}" / "config.json"
    with site.transfer(link, "reply_bytes", CONFIGURATION_BYTES):
        site.ctl(ZONE)("set", "desired-state", node, "--config-file", str(path))
        wait_until(lambda: stored.exists() and json.loads(stored.read_text()) == document, "the file", PATIENCE_S)


def work_as_a_site(site: SlowLinkFederation) -> None:
    modes_before = {node: len(site.past_modes(node)) for node in NODES}
    wait_until(lambda: site.logged(f"agent/{BEHIND_RELAY}", " linked ") == 2, "links", PATIENCE_S)
    side_by_side(partial(send_backlog, site), partial(update_nodes, site))
    side_by_side(partial(configure_node, site, BEHIND_RELAY, RELAY), partial(configure_node, site, ALONE, ALONE))
    wait_until(lambda: {*map(site.mode, NODES)} == {site.line.mode}, "the true modes", PATIENCE_S)
    for node in NODES:
        modes = site.past_modes(node)[: -modes_before[node]]
        assert site.line.mode == LIVE or LIVE not in modes, (node, modes)
        assert modes.count(AUTONOMOUS) <= CUTS, (node, modes)
        assert site.logged(f"agent/{node}", " link_lost ") == CUTS, node
    assert site.logged(f"{ZONE}/r1", NOT_CONNECTED) == site.early_sync_failures + CUTS
    for domain in (ROOT, ZONE):
        assert "CLOCK" not in site.ctl(domain)("get", "attention", "-o", "json").out


def test_all_data_arrives_with_few_retransmissions_and_accurate_connectivity_modes(tmp_path: Path) -> None:
    """Both link profiles run concurrently, because each mostly waits."""

    def run(line: Line) -> None:
        with running_site(tmp_path / str(line.bytes_per_s), line) as site:
            side_by_side(partial(upload_from_afar, site), partial(work_as_a_site, site))

    side_by_side(*(partial(run, line) for line in LINES))
