"""Tests the ledger of a replica's bundle exchanges."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from controller.sync.bundle.ledger import BundleLedger
from souverix.internal.v1.bundle_pb2 import Manifest


def test_ledger_that_cannot_be_stored_works_until_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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
