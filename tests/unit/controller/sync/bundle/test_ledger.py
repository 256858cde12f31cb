"""Tests the ledger of a replica's bundle exchanges."""

import os
from pathlib import Path

import pytest

from controller.sync.bundle.ledger import BundleLedger
from federation.events.identifiers import Lane, Origin, StreamId
from souverix.internal.v1.bundle_pb2 import Manifest


def test_ledger_that_cannot_be_stored_works_until_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    ledger = BundleLedger(tmp_path)
    with monkeypatch.context() as disk:
        disk.setattr(os, "fsync", full)
        ledger.record_export(Manifest(audience="zone-control", counter=7))
    assert ledger.peer("zone-control")
    assert not BundleLedger(tmp_path).peer("zone-control")
    ledger.record_export(Manifest(audience="zone-control", counter=8))
    assert BundleLedger(tmp_path).peer("zone-control")


@pytest.mark.parametrize(
    ("counter", "created_s", "expected"),
    [(8, 100, 1), (6, 101, 1), (6, 99, 3)],
    ids=["after a fork repair", "after a disk rollback", "an older bundle"],
)
def test_only_a_newer_bundle_withdraws_acknowledgements(
    tmp_path: Path, counter: int, created_s: int, expected: int
) -> None:
    ledger, stream = BundleLedger(tmp_path), StreamId("global", Origin("root", "1"), Lane.STATE)
    manifest = Manifest(exporter="zone-control", incarnation="1", counter=7, create_time={"seconds": 100})
    ledger.record_import(manifest, {stream: 3}, 0)

    manifest.counter, manifest.create_time.seconds = counter, created_s
    ledger.record_import(manifest, {stream: 1}, 0)

    assert [entry.sequence for entry in ledger.summarize("zone-control").held] == [expected]
