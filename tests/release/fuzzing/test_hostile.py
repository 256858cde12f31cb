"""Runs a sample of `python -m tests.hostile` on bundles and event batches, and checks that it detects injected bugs."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from federation.rules.keys import KeyRing
from tests.hostile.attack import SEED, AttackSucceeded, attack
from tests.hostile.batches import Batches, batches
from tests.hostile.bundles import Bundles, bundles


@pytest.fixture(scope="module")
def zones_batches(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Batches]:
    with batches(tmp_path_factory.mktemp("batches")) as target:
        yield target


def test_hostile_batches_do_no_harm(zones_batches: Batches) -> None:
    attacked = attack("batch", zones_batches, SEED, 300)
    assert {"CHAIN_MISMATCH", "BATCH_SIGNATURE_INVALID", "OWN_STREAM_AHEAD"} <= set(attacked.outcomes)


def test_skipped_signature_check_is_detected(zones_batches: Batches, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KeyRing, "is_signature_valid", lambda *_: True)
    with pytest.raises(AttackSucceeded, match="taken for genuine"):
        attack("batch", zones_batches, SEED, 300)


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
