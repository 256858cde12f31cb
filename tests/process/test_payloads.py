"""A payload uploaded at the root crosses each link once. Interrupted downloads resume, and corrupt downloads are
retried.
"""

import asyncio
import os
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from souverix.node.link.certificates import load_agent_certificate
from souverix.node.work.payloads import DeltaFetcher
from souverix.payloads.download import download, find_delta
from souverix.payloads.errors import InsufficientSpace, PayloadCorrupt, PayloadUnavailable
from souverix.payloads.files import CHUNK_BYTES, payload_file_name
from souverix.trust.documents import sha256_digest
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.v1 import artifact_pb2, controller_pb2, payload_pb2
from tests.process.ctl import Ctl
from tests.support.builders.tar_releases import release
from tests.support.processes.starter import accepts_connections
from tests.support.small_disk import MIB, SmallDisk, can_mount
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, REGION, ZONE = "global", "region-a", "edge-zone-a1"
SIZE_BYTES = 20 * MIB
#: The traffic limit for one payload, including framing, TLS and concurrent events.
MAX_CARRIED_BYTES = 1.05 * SIZE_BYTES


@dataclass
class Tree:
    """Three levels, and the link between the lower two."""

    federation: LocalFederation
    link: LinkProxy
    root: Clients
    zone: Clients

    def upload(self, content: bytes = b"") -> str:
        """Uploads a payload for the zone to the root, by default a new one. Returns its digest."""
        content = content or os.urandom(SIZE_BYTES)
        digest = sha256_digest(content)

        def pieces() -> Iterator[payload_pb2.UploadPayloadRequest]:
            yield payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=len(content), domain=ZONE)
            for at in range(0, len(content), CHUNK_BYTES):
                yield payload_pb2.UploadPayloadRequest(data=content[at : at + CHUNK_BYTES])

        reply = self.root.stub.UploadPayload(pieces(), timeout=DEADLINE_S)
        assert reply.payload.state == payload_pb2.PAYLOAD_STATE_PRESENT
        return digest

    def fetch(self, digest: str, *nodes: str, server: str = "") -> None:
        """Fetches a payload concurrently as several of the zone's nodes. Raises `PayloadError`."""
        servers = [server or self.federation.address(ZONE)]

        async def fetch_all() -> list[Path]:
            return await asyncio.gather(*(self._fetch(digest, node, servers) for node in nodes))

        for path in asyncio.run(fetch_all()):
            assert sha256_digest(path.read_bytes()) == digest

    async def _fetch(self, digest: str, node: str, servers: list[str]) -> Path:
        files = TrustFiles.in_directory(self.federation.certificates.leaf(ZONE, Kind.NODE, node))
        certificate = load_agent_certificate(files, node, (Kind.NODE,))
        directory = self.federation.directory / f"payloads-{node}"
        source = partial(download, servers, certificate.agent_tls)
        fetcher = DeltaFetcher(source, partial(find_delta, servers, certificate.agent_tls))
        return await fetcher.fetch(digest, directory)

    def restart_zone(self) -> None:
        self.federation.processes[f"{ZONE}/r1"].kill()
        self.federation.start_controller(ZONE)
        self.federation.wait_for_leader(ZONE)

    def stored_bytes(self, digest: str) -> int:
        """How much of a payload the zone has."""
        request = payload_pb2.GetPayloadRequest(digest=digest)
        held: int = self.zone.stub.GetPayload(request, timeout=DEADLINE_S).payload.stored_bytes
        return held


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tree]:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, ROOT, kind="region", level="regional", log="sqlite"),
        DomainPlan(ZONE, REGION, log="sqlite"),
    ]
    directory = tmp_path_factory.mktemp("federation")
    federation = LocalFederation(directory, plans)
    with LinkProxy(federation.address(REGION)) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation:
            federation.start_all()
            with (
                Clients(federation.address(ROOT), federation.client_tls(ROOT)) as root,
                Clients(federation.address(ZONE), federation.client_tls(ZONE)) as zone,
            ):
                yield Tree(federation, link, root, zone)


def test_concurrent_node_downloads_share_one_upstream_transfer(tree: Tree) -> None:
    digest = tree.upload()
    before_bytes = tree.link.reply_bytes
    tree.fetch(digest, "n1", "n2", "n3")
    assert SIZE_BYTES < tree.link.reply_bytes - before_bytes <= MAX_CARRIED_BYTES


def test_a_relay_fetches_once_for_its_nodes(tree: Tree) -> None:
    digest = tree.upload()
    with LinkProxy(tree.federation.address(ZONE)) as link:
        tree.federation.start_relay(ZONE, "relay-1", server=link.endpoint)
        address = tree.federation.relay_address("relay-1")
        port = int(address.rpartition(":")[2])
        wait_until(lambda: accepts_connections(port), "the relay listening")
        tree.fetch(digest, "n1", "n2", "n3", server=address)
        assert SIZE_BYTES < link.reply_bytes <= MAX_CARRIED_BYTES


def test_the_next_release_crosses_each_link_as_one_delta(tree: Tree) -> None:
    old, new, newest = digests = [tree.upload(release(number)) for number in range(3)]
    for version, digest in enumerate(digests):
        spec = artifact_pb2.ArtifactSpec(
            kind="ARTIFACT_KIND_FILES", component="app", version=str(version), digest=digest
        )
        request = artifact_pb2.CreateArtifactRequest(domain=ROOT, artifact_id=f"app-{version}", spec=spec)
        tree.root.stub.CreateArtifact(request, timeout=DEADLINE_S)
    listing = artifact_pb2.ListArtifactsRequest(domain=ROOT)
    operator = tree.federation.certificates.client_tls(ZONE, of=ROOT)
    with Clients(tree.federation.address(ZONE), operator) as zone:
        wait_until(lambda: newest in str(zone.stub.ListArtifacts(listing)), "the releases")
    with LinkProxy(tree.federation.address(ZONE)) as link:
        tree.federation.start_relay(ZONE, "relay-2", server=link.endpoint)
        relay = tree.federation.relay_address("relay-2")
        wait_until(lambda: accepts_connections(int(relay.rpartition(":")[2])), "the relay")
        tree.fetch(old, "d1", "d2", server=relay)
        before = [proxy.reply_bytes for proxy in (tree.link, link)]
        tree.fetch(new, "d1", "d2", server=relay)
        tree.fetch(newest, "without-a-base", server=relay)
        for proxy, before_bytes in zip((tree.link, link), before, strict=True):
            assert proxy.reply_bytes - before_bytes < len(release(0)) / 4


def test_killed_zone_resumes_its_download(tree: Tree) -> None:
    digest = tree.upload()
    tree.link.slow(8 * MIB)
    download = tree.zone.stub.DownloadPayload(payload_pb2.DownloadPayloadRequest(digest=digest))
    wait_until(lambda: tree.stored_bytes(digest) > SIZE_BYTES // 2, "half of the payload")
    tree.restart_zone()
    download.cancel()
    tree.link.heal()
    stored_bytes, before_bytes = tree.stored_bytes(digest), tree.link.reply_bytes
    assert stored_bytes > SIZE_BYTES // 2
    tree.fetch(digest, "n1")
    assert tree.link.reply_bytes - before_bytes <= MAX_CARRIED_BYTES - stored_bytes


def test_tampered_content_is_rejected_and_downloaded_again(tree: Tree) -> None:
    digest = tree.upload()
    tree.fetch(digest, "n1")
    with (tree.federation.data_dir(ZONE) / "payloads/cached" / payload_file_name(digest)).open("r+b") as file:
        file.write(b"tampered")
    with pytest.raises(PayloadCorrupt):
        tree.fetch(digest, "n2")
    tree.fetch(digest, "n2")


def test_full_disk_rejects_only_payloads(tree: Tree, tmp_path: Path) -> None:
    if not can_mount(tmp_path):
        pytest.skip("a disk to fill can be mounted by root only")
    digest = tree.upload()
    with SmallDisk(tree.federation.data_dir(ZONE) / "payloads", 2 * SIZE_BYTES):
        with pytest.raises(InsufficientSpace, match="reserved for other data"):
            tree.fetch(digest, "n1")
        assert tree.stored_bytes(digest) == 0
    tree.fetch(digest, "n1")


@pytest.mark.usefixtures("same_day")
def test_daily_quota_survives_restarts_and_the_zone_reports_pending_downloads(tree: Tree) -> None:
    digest, config = tree.upload(), tree.federation.config_path(ZONE)
    without_limits = config.read_text()
    config.write_text(f"{without_limits}\n[uplink]\nmax_mib_per_day = 8\n")
    for _ in range(2):
        tree.restart_zone()
        with pytest.raises(PayloadUnavailable, match="has been reached; postponed until"):
            tree.fetch(digest, "n1")
        assert 8 * MIB <= tree.stored_bytes(digest) < 9 * MIB
        [missing] = tree.zone.stub.GetStatus(controller_pb2.GetStatusRequest()).missing_payloads
        assert missing.digest == digest
        assert "has been reached; postponed until" in missing.reason
    config.write_text(without_limits)
    tree.restart_zone()
    tree.fetch(digest, "n1")


def test_update_reports_that_it_is_waiting_for_the_download_window(tree: Tree, tmp_path: Path) -> None:
    federation, digest = tree.federation, tree.upload()
    ctl = Ctl.at(federation, ROOT)
    ctl(
        *("create", "artifact", f"{ROOT}/gateway", "--kind", "package", "--component", "gateway"),
        *("--component-version", "2.0", "--digest", digest),
    )
    ctl("create", "policy", f"{ROOT}/release", "--version", "gateway=2.0", "--yes")
    ctl("set", "domain", ROOT, "--drift-correction", "correct", "--yes")
    in_two_hours = datetime.now(UTC) + timedelta(hours=2)
    window = f"{in_two_hours:%H:%M}-{in_two_hours + timedelta(hours=1):%H:%M}"
    settings = tmp_path / "node.toml"
    settings.write_text(
        f"[uplink]\nwindow = '{window}'\n"
        f"[components.gateway]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{tmp_path}' }}\n"
    )
    federation.start_agent(ZONE, "gateway-1", "--config", str(settings))
    reason = f"transfers are allowed only during {window}; postponed until "
    wait_until(lambda: reason in ctl.run("describe", "node", "gateway-1").out, "the reason")
