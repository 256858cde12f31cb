"""Tests that a replica reloads changed certificate files and ignores invalid ones."""

import asyncio
import logging
from collections.abc import AsyncIterator

import grpc
import pytest

from controller.auth.client_identity import CertificateAuthenticator
from controller.features.access import certificates
from controller.features.access.certificates import CertificateReloader
from controller.readmodel.changes import Changes
from controller.scheduling import polling
from souverix.trust.ca import compute_renewal_time
from souverix.trust.certificates import fingerprint
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.clock import Clock
from tests.support.fakes.memory_controller import root_controller
from tools.lab.channels import served_certificate


class ReloadingListener:
    """A listener that reloads its certificate files."""

    def __init__(self, tree: CertificateTree, credentials: ReloadedCredentials, address: str) -> None:
        self.tree = tree
        self.held = credentials
        self.address = address

    def renew(self) -> None:
        directory = self.held.files.certificate.parent
        self.tree.leaf("global", Kind.CONTROLLER, "global-control", into=directory)


@pytest.fixture
async def reloading_listener(
    certificate_tree: CertificateTree, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ReloadingListener]:
    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.01)
    credentials = ReloadedCredentials(certificate_tree.controller("global"))
    authenticator = CertificateAuthenticator(credentials, root_controller().state)
    server = grpc.aio.server()
    port = server.add_secure_port("127.0.0.1:0", ListenerTls(credentials).credentials())
    await server.start()
    address = f"127.0.0.1:{port}"
    running = asyncio.create_task(CertificateReloader(authenticator, Changes(), [address]).run())
    yield ReloadingListener(certificate_tree, credentials, address)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await server.stop(0)


async def wait_for_log(caplog: pytest.LogCaptureFixture, text: str) -> None:
    async with asyncio.timeout(60):
        while text not in caplog.text:  # noqa: ASYNC110 a log has no event
            await asyncio.sleep(0.01)


async def test_renewed_certificate_is_served_and_reported(
    reloading_listener: ReloadingListener, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    before = reloading_listener.held.current.leaf
    reloading_listener.renew()
    await wait_for_log(caplog, "certificate renewed")
    shown = await asyncio.to_thread(served_certificate, reloading_listener.address)
    assert fingerprint(shown) == fingerprint(reloading_listener.held.current.leaf) != fingerprint(before)


async def test_invalid_file_is_ignored_and_reported_once(
    reloading_listener: ReloadingListener, caplog: pytest.LogCaptureFixture
) -> None:
    before = reloading_listener.held.current
    reloading_listener.held.files.certificate.write_bytes(b"torn")
    await wait_for_log(caplog, "failed to reload certificates")
    await Clock.running().advance(seconds=0.1)
    assert reloading_listener.held.current is before
    assert caplog.text.count("failed to reload certificates") == 1


@pytest.mark.parametrize(("lifetime_share", "warnings"), [(0.8, 0), (0.9, 1)])
async def test_only_an_overdue_renewal_logs_a_warning(
    reloading_listener: ReloadingListener,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    lifetime_share: float,
    warnings: int,
) -> None:
    now = compute_renewal_time(reloading_listener.held.current.leaf, lifetime_share)
    monkeypatch.setattr(certificates, "utc_now", lambda: now)

    await Clock.running().advance(seconds=0.1)

    assert caplog.messages == ["certificate renewal is overdue"] * warnings
