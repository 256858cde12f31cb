"""Runs a sample of `python -m tests.hostile` on bundles and event runs, and checks that it detects injected bugs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from federation.rules.keys import KeyRing
from tests.hostile.attack import SEED, AttackSucceeded, attack
from tests.hostile.bundles import Bundles, bundles
from tests.hostile.runs import Runs, runs


@pytest.fixture(scope="module")
def zones_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runs]:
    with runs(tmp_path_factory.mktemp("runs")) as target:
        yield target


def test_hostile_runs_do_no_harm(zones_runs: Runs) -> None:
    attacked = attack("run", zones_runs, SEED, 300)
    assert {"CHAIN_MISMATCH", "SEAL_INVALID", "OWN_STREAM_AHEAD"} <= set(attacked.outcomes)


def test_skipped_signature_check_is_detected(zones_runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KeyRing, "is_seal_valid", lambda *_: True)
    with pytest.raises(AttackSucceeded, match="taken for genuine"):
        attack("run", zones_runs, SEED, 300)


def test_hostile_bundles_are_harmless_and_a_harmful_one_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with bundles(tmp_path) as target:
        attacked = attack("bundle", target, SEED, 150)
        assert {"BUNDLE_SIGNATURE_INVALID", "BUNDLE_WRONG_AUDIENCE", "BUNDLE_EXPIRED"} <= set(attacked.outcomes)
        genuine, take = target.originals[0], Bundles.take

        def take_in(self: Bundles, data: bytes) -> str:
            take(self, genuine)
            return "BUNDLE_MALFORMED"

        monkeypatch.setattr(Bundles, "take", take_in)
        with pytest.raises(AttackSucceeded, match="had an effect"):
            attack("bundle", target, SEED, 150)
