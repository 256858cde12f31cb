"""Tests the inventory of a replica's own, CA and client certificates, and attention items for their expiry."""

import asyncio
import contextlib
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from controller.auth.client_identity import CertificateAuthenticator
from controller.config.sections import CaSection, ControllerConfig, ControllerSection, TlsSection, TrustSection
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.probes.credentials import CERTIFICATE_EXPIRING
from controller.fleet.attention.signals import CertificateSignal, Signals
from controller.pki.certificate_inventory import CertificateInventory
from controller.pki.issuing import Issuer
from controller.pki.key_store import KeyStore
from controller.pki.renewal import ControllerCertificateRenewer
from controller.scheduling.steady_clock import utc_now
from souverix.trust.certificates import to_pem
from souverix.trust.files import ReloadedCredentials, TrustFiles
from souverix.trust.identity import Kind as Principal
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import root_controller
from tests.unit.controller.single_controllers import serve_root

DOMAIN = "edge-zone-a1"


def held_by(files: TrustFiles, data_dir: Path | None = None) -> tuple[CertificateInventory, CertificateAuthenticator]:
    directory = files.certificate.parent
    config = ControllerConfig(
        ControllerSection(f"{DOMAIN}-control", DOMAIN, directory),
        TrustSection("00" * 32, directory / "key.pem"),
        tls=TlsSection(str(directory)),
    )
    authenticator = CertificateAuthenticator(ReloadedCredentials(files), root_controller().state)
    renewal = None
    if data_dir is not None:
        store = KeyStore(data_dir)
        issuer = Issuer(CaSection(), DOMAIN, authenticator, store)
        renewal = ControllerCertificateRenewer(issuer, authenticator.credentials, Mock(store=store), lambda: None)
    return CertificateInventory(config, authenticator, renewal, dict), authenticator


def test_inventory_is_empty_without_tls(certificate_tree: CertificateTree) -> None:
    held, _ = held_by(certificate_tree.controller(DOMAIN))
    assert held.current()
    config = ControllerConfig(ControllerSection("c", DOMAIN, Path()), TrustSection("00" * 32, Path("key.pem")))
    assert CertificateInventory(config, None, None, dict).current() == []


async def test_inventory_includes_own_ca_and_connected_client_certificates(certificate_tree: CertificateTree) -> None:
    held, authenticator = held_by(certificate_tree.controller(DOMAIN))
    older = certificate_tree.leaf(DOMAIN, Principal.NODE, "n1", lifetime=timedelta(hours=2))
    newer = certificate_tree.leaf(DOMAIN, Principal.NODE, "n1", lifetime=timedelta(hours=9))
    person = certificate_tree.leaf(DOMAIN, Principal.USER, "alice")
    async with contextlib.AsyncExitStack() as calls:
        for files in (newer, older, person):
            client = authenticator.authenticate_pem(to_pem([files.read().leaf]))
            await calls.enter_async_context(authenticator.track(client))
        found = {item.subject: item for item in held.current()}
    assert set(found) == {
        f"controllers/{DOMAIN}-control", f"authorities/{DOMAIN}", "authorities/region-a", "authorities/global",
        "roots/global", "nodes/n1",
    }  # fmt: skip
    assert found["nodes/n1"].not_after - utc_now() > timedelta(hours=8)
    assert "nodes/n1" not in {item.subject for item in held.current()}


def test_unwritable_directory_is_reported_before_renewal_is_due(
    certificate_tree: CertificateTree, tmp_path: Path
) -> None:
    files = certificate_tree.controller(DOMAIN)
    assert held_by(files, tmp_path)[0].current()[0].problem == ""
    own = held_by(files, tmp_path / "gone")[0].current()[0]
    assert f"{tmp_path / 'gone'} is not writable" in own.problem


async def test_expiring_certificate_raises_an_attention_item(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    issued = certificate_tree.made_at - timedelta(minutes=4)
    files = certificate_tree.leaf(
        DOMAIN, Principal.CONTROLLER, f"{DOMAIN}-control", at=issued, lifetime=timedelta(minutes=4, seconds=40)
    )
    held, _ = held_by(files)
    async with serve_root(tmp_path / "root") as root:
        signals = Signals()
        signals.provide(CertificateSignal, held.current)
        feed = AttentionFeed(root.replica, list, signals)
        task = asyncio.create_task(feed.run())
        try:
            async with asyncio.timeout(60):
                while not list(feed.queue.items()):
                    await feed.wait_for_change(1.0)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        [item] = feed.queue.items()
    assert (item.kind, item.domain, item.subject) == (CERTIFICATE_EXPIRING, DOMAIN, f"controllers/{DOMAIN}-control")


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(toggled_nodes=st.lists(st.sampled_from(["n1", "n2", "n3"]), max_size=8))
async def test_cached_client_certificates_match_the_open_calls(
    certificate_tree: CertificateTree, toggled_nodes: list[str]
) -> None:
    inventory, authenticator = held_by(certificate_tree.controller(DOMAIN))
    own_subjects = {signal.subject for signal in inventory.current()}
    calls: dict[str, contextlib.AsyncExitStack] = {}
    async with contextlib.AsyncExitStack() as cleanup:
        for node in toggled_nodes:
            if node in calls:
                await calls.pop(node).aclose()
            else:
                leaf = certificate_tree.leaf(DOMAIN, Principal.NODE, node).read().leaf
                client = authenticator.authenticate_pem(to_pem([leaf]))
                calls[node] = await cleanup.enter_async_context(contextlib.AsyncExitStack())
                await calls[node].enter_async_context(authenticator.track(client))
            subjects = {signal.subject for signal in inventory.current()}
            assert subjects - own_subjects == {f"nodes/{name}" for name in calls}
