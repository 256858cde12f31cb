"""Webhooks and audit entries are delivered over real connections despite receiver outages and failovers."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from controller.config.receivers import AuditReceiverSection, WebhookSection
from controller.config.sections import ConfigError
from controller.features.alerts import audit_export, webhooks
from controller.features.alerts.audit_export import AuditExport
from controller.features.alerts.receivers import Export
from controller.features.alerts.webhooks import Webhook, read_secrets
from controller.features.attention.feed import AttentionFeed
from controller.fleet.attention.signals import Signals
from controller.fleet.audit.entries import write_audit
from controller.replica.durable_record import DurableRecord
from controller.rpc.paging import decode_token, encode_token
from controller.scheduling.tasks import cancel_and_wait
from federation.sync.backoff import Backoff
from federation.writes.proposal import Proposal
from souverix.trust.identity import Kind
from souverix.v1 import audit_pb2, connectivity_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.support.fakes.receivers import SECRET_LINE, SyslogReceiver, WebhookReceiver
from tests.unit.controller.features.attention.attention_steps import create_nodes, write_link_state
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

DISCONNECTED = connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE


@pytest.fixture(autouse=True)
def _often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhooks, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(webhooks, "BACKOFF", Backoff(10, 50))
    monkeypatch.setattr(audit_export, "BACKOFF", Backoff(10, 50))
    monkeypatch.setattr(audit_export, "BATCH_WAIT_S", 0.01)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path / "root") as controller:
        yield controller


@pytest.fixture
def hook() -> Iterator[WebhookReceiver]:
    with WebhookReceiver() as receiver:
        yield receiver


@contextlib.asynccontextmanager
async def run_export(root: Controller, export: Export) -> AsyncIterator[None]:
    """Runs an export as the leader does. Each new export acts as the next leader's."""
    task = asyncio.create_task(export.run(root.replica.journal()))
    yield
    assert not task.done(), task.exception()
    await cancel_and_wait(task)


# Webhooks.


@contextlib.asynccontextmanager
async def run_webhook(root: Controller, hook: WebhookReceiver, **settings: Any) -> AsyncIterator[Webhook]:
    feed = AttentionFeed(root.replica, list, Signals())
    file = root.replica.config.controller.data_dir / "secret"
    file.write_text(SECRET_LINE)
    section = WebhookSection("oncall", hook.url, file, delay_s=0.1, **settings)
    webhook = Webhook(root.replica, feed, section)
    feeding = asyncio.create_task(feed.run())
    try:
        async with run_export(root, webhook):
            yield webhook
    finally:
        await cancel_and_wait(feeding)


def types(hook: WebhookReceiver) -> list[str]:
    """Returns the types of the messages that a receiver has accepted, deduplicated by ID."""
    alert_types = {id_: type_.removeprefix("attention.") for id_, type_, _ in hook.accepted}
    return list(alert_types.values())


async def test_webhook_is_sent_when_an_attention_item_starts_and_ends(root: Controller, hook: WebhookReceiver) -> None:
    await create_nodes(root, "n1")
    async with run_webhook(root, hook):
        await write_link_state(root, "n1", DISCONNECTED)
        await until(lambda: types(hook) == ["started"])
        await write_link_state(root, "n1", LIVE)
        await until(lambda: types(hook) == ["started", "ended"])
    began, ended = hook.bodies
    assert (began["type"], began["controller"]) == ("attention.started", "global-control")
    assert began["data"]["resource"] == "nodes/n1"
    assert began["data"]["kind"] == "ATTENTION_KIND_NODE_DISCONNECTED"
    assert ended["data"] == began["data"]


async def test_webhook_starts_over_after_a_record_in_another_format(root: Controller, hook: WebhookReceiver) -> None:
    await DurableRecord(root.replica.log, root.replica.journal(), "webhook/oncall").store(b"\xff")
    await create_nodes(root, "n1")
    await write_link_state(root, "n1", DISCONNECTED)
    async with run_webhook(root, hook):
        await until(lambda: types(hook) == ["started"])


async def test_new_leader_reports_resolved_items_without_sending_duplicates(
    root: Controller, hook: WebhookReceiver
) -> None:
    await create_nodes(root, "n1", "n2")
    await write_link_state(root, "n1", DISCONNECTED)
    await write_link_state(root, "n2", DISCONNECTED)
    async with run_webhook(root, hook):
        await until(lambda: types(hook) == ["started", "started"])
    await write_link_state(root, "n1", LIVE)
    async with run_webhook(root, hook):
        await until(lambda: types(hook) == ["started", "started", "ended"])
        await write_link_state(root, "n2", LIVE)
        await until(lambda: types(hook) == ["started", "started", "ended", "ended"])


async def test_message_is_retried_with_the_same_id_until_accepted(root: Controller, hook: WebhookReceiver) -> None:
    hook.status = 503
    await create_nodes(root, "n1")
    await write_link_state(root, "n1", DISCONNECTED)
    async with run_webhook(root, hook) as webhook:
        await until(lambda: len(hook.bodies) > 2)
        assert webhook.delivery_delay_s() > 0
        hook.go_offline()
        await root.clock.advance(seconds=0.1)
        hook.come_online()
    async with run_webhook(root, hook) as webhook:
        hook.status = 200
        await until(lambda: types(hook) == ["started"])
        await until(lambda: webhook.delivery_delay_s() == 0)
    assert len({str(body) for body in hook.bodies}) == 1


async def test_rejected_message_does_not_block_others(
    root: Controller, hook: WebhookReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_nodes(root, "n1", "n2")
    take = hook.take

    def refuse_n1(headers: Any, body: bytes) -> int:
        return 400 if b"nodes/n1" in body else take(headers, body)

    monkeypatch.setattr(hook, "take", refuse_n1)
    async with run_webhook(root, hook) as webhook:
        await write_link_state(root, "n1", DISCONNECTED)
        await until(lambda: webhook.delivery_delay_s() > 0)
        await write_link_state(root, "n2", DISCONNECTED)
        await until(lambda: types(hook) == ["started"])
        monkeypatch.setattr(webhooks, "MAX_REJECTED_AGE_MS", 0)
        await until(lambda: webhook.delivery_delay_s() == 0)


async def test_items_outside_the_receivers_filter_are_not_sent(root: Controller, hook: WebhookReceiver) -> None:
    await create_nodes(root, "n1", "n2")
    async with run_webhook(root, hook, min_severity="high", kinds=("node-disconnected",)):
        await write_link_state(root, "n1", connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS)
        await write_link_state(root, "n2", DISCONNECTED)
        await until(lambda: types(hook) == ["started"])
        await root.clock.advance(seconds=0.3)
    assert [body["data"]["resource"] for body in hook.bodies] == ["nodes/n2"]


def test_invalid_webhook_secret_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    for text, fault in (("", "empty"), ("whsec_???", "base64"), ("whsec_c2hvcnQ=", "24 bytes")):
        path.write_text(text)
        with pytest.raises(ValueError, match=fault):
            read_secrets(path)
    path.write_text(SECRET_LINE * 2)
    assert len(read_secrets(path)) == 2


# Audit entries.


async def audit(root: Controller, *numbers: int) -> None:
    """Writes audit entries, in one commit."""

    def decide(proposal: Proposal) -> None:
        for number in numbers:
            record = audit_pb2.AuditRecord(principal="user:alice", action="test", resource=f"{number}")
            write_audit(proposal, record, domain=ROOT)

    await root.replica.journal().submit(decide)


def numbers(siem: SyslogReceiver) -> list[int]:
    """The numbers of the test's entries, each once, in the order of their first arrival."""
    entries = {entry["id"]: entry["record"] for entry in siem.entries()}
    return [int(entry["resource"]) for entry in entries.values() if entry["action"] == "test"]


async def position(root: Controller) -> int:
    """The stored position of the receiver in the log."""
    record = await root.replica.log.get_record(AuditExport.name)
    return int(decode_token(record.decode(), "record", str)[1].partition("/")[0]) if record else 0


def create_export(root: Controller, siem: SyslogReceiver, **settings: Any) -> AuditExport:
    settings.setdefault("tls", False)
    return AuditExport(root.replica, AuditReceiverSection(siem.address, **settings))


async def test_no_audit_entry_is_lost_across_an_outage_and_a_failover(root: Controller) -> None:
    await audit(root, 1, 2)
    with SyslogReceiver() as siem:
        async with run_export(root, create_export(root, siem)):
            await until(lambda: numbers(siem) == [1, 2])
            siem.go_offline()
            await audit(root, 3)
            await audit(root, 4)
        await audit(root, 5)
        export = create_export(root, siem)
        async with run_export(root, export):
            await until(lambda: export.delivery_delay_s() > 0)
            await audit(root, 6)
            siem.come_online()
            await until(lambda: numbers(siem) == [1, 2, 3, 4, 5, 6])
            while await position(root) < root.replica.state.next_offset:  # noqa: ASYNC110 nobody tells
                await asyncio.sleep(0.01)
            assert export.delivery_delay_s() == 0
        seen = len(siem.entries())
        async with run_export(root, create_export(root, siem)):
            await audit(root, 7)
            await until(lambda: numbers(siem)[-1] == 7)
        assert len(siem.entries()) == seen + 1, "what the receiver has is not sent again"


async def test_a_position_in_another_log_restarts_the_export(root: Controller) -> None:
    await audit(root, 1, 2)
    record = DurableRecord(root.replica.log, root.replica.journal(), AuditExport.name)
    await record.store(encode_token("another log", "9/9/0").encode())
    with SyslogReceiver() as siem:
        async with run_export(root, create_export(root, siem)):
            await until(lambda: numbers(siem) == [1, 2])


async def test_entries_are_resent_if_the_receiver_crashes_before_reading_them(root: Controller) -> None:
    await audit(root, *range(500))
    with SyslogReceiver() as siem:
        siem.deaths = 2
        async with run_export(root, create_export(root, siem)):
            await until(lambda: numbers(siem) == list(range(500)))
        assert siem.deaths == 0


async def test_entries_are_sent_over_tls_with_hostname_verification(
    root: Controller, certificate_tree: CertificateTree
) -> None:
    await audit(root, 1)
    files = certificate_tree.leaf("global", Kind.CONTROLLER, "siem")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    with SyslogReceiver(tls) as siem:
        stranger = create_export(root, siem, tls=True)
        async with run_export(root, stranger):
            await until(lambda: stranger.delivery_delay_s() > 0.1)
        assert siem.messages == []
        async with run_export(root, create_export(root, siem, tls=True, ca=str(files.roots))):
            await until(lambda: numbers(siem) == [1])
            await audit(root, 2)
            await until(lambda: numbers(siem) == [1, 2])


def test_unreadable_files_are_reported_at_startup(root: Controller) -> None:
    settings = AuditReceiverSection("127.0.0.1:6514", ca="/nowhere.pem")
    with pytest.raises(ConfigError, match="audit_receiver"):
        AuditExport(root.replica, settings)
