"""A leader starts over if another release has stored its metadata records in another format."""

import pytest

from controller.eventlog.sqlite_log import SqliteLog
from controller.pki import key_sharing
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet


def test_forwarding_sync_and_bundles_continue(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    get_record, syslog = SqliteLog.get_record, bytearray()

    async def get_unreadable_record(log: SqliteLog, name: str) -> bytes:
        return await get_record(log, name) if name == key_sharing.RECORD_NAME else b"\xff another format"

    async def deliver(_address: str, _tls: object, frames: bytes) -> None:
        syslog.extend(frames)

    monkeypatch.setattr(SqliteLog, "get_record", get_unreadable_record)
    monkeypatch.setattr("controller.features.alerts.audit_export.deliver", deliver)
    root.configure({"audit_receiver.address": "127.0.0.1:6514"})
    root.restart()
    zone.restart()
    root.ctl("create policy global/sip --yes")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert b"policies/sip" in syslog
    assert root.log.count("cannot resume the audit export") == 1
    zone.ctl("get policy global/sip")
    root.send_bundle(zone)
