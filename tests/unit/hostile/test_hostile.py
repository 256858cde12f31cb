"""A short in-process run of the hostile input benchmark, and checks that it detects injected bugs."""

import random
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from tests.hostile.attack import ACCEPTED, IDENTICAL, KINDS, SEED, AttackSucceeded, attack
from tests.hostile.mutations import mutate

NOW = datetime(2026, 1, 1, tzinfo=UTC)

#: Kinds without processes, and how many cases of each: the SBOM's validator takes ten milliseconds a document.
QUICK = {
    "sbom": 80,
    "envelope": 150,
    "certificate": 200,
    "chain": 200,
    "request": 200,
    "link": 1_500,
    "buffered_reports": 500,
    "token": 300,
    "enrollment": 700,
}


@pytest.mark.parametrize(("name", "count"), QUICK.items())
def test_hostile_input_does_no_harm(name: str, count: int, tmp_path: Path) -> None:
    with KINDS[name].target(tmp_path) as target:
        attacked = attack(name, target, SEED, count)
    assert attacked.cases == count
    rejection = {reason: n for reason, n in attacked.outcomes.items() if reason != IDENTICAL}
    assert sum(rejection.values()) > count // 2
    assert len(rejection) >= 3
    assert ACCEPTED not in rejection


def test_skipped_signature_check_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.features.supply.verdict.is_envelope_signed_by", lambda *_: True)
    with KINDS["envelope"].target(tmp_path) as target, pytest.raises(AttackSucceeded, match="for genuine"):
        attack("envelope", target, SEED, 100)


@pytest.mark.parametrize(
    ("kind", "unchecked", "instead"),
    [
        # These bugs show a node as live although it is unauthenticated or its backlog was altered.
        ("link", "tests.hostile.links.Ed25519Verifier.verify", lambda *_: True),
        ("link", "controller.nodelink.staging.StagedBacklog.verify_final_signature", lambda *_: None),
        ("buffered_reports", "controller.nodelink.staging.StagedBacklog.verify_custody_signature", lambda *_: None),
        ("token", "jwt.api_jws.PyJWS._verify_signature", lambda *_, **__: None),
        ("token", "souverix.trust.tokens._check_validity_period", lambda *_: NOW),
        ("enrollment", "controller.fleet.enrollment.tokens.check_active", lambda *_: None),
        ("enrollment", "controller.fleet.enrollment.tokens.hmac.compare_digest", lambda *_: True),
    ],
)
def test_omitted_check_is_detected(
    kind: str, unchecked: str, instead: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with KINDS[kind].target(tmp_path) as target:
        monkeypatch.setattr(unchecked, instead)
        with pytest.raises(AttackSucceeded, match="for genuine"):
            attack(kind, target, SEED, 700)


class FaultyTarget:
    """Rejects everything except the valid input, and misbehaves in the configured way."""

    def __init__(self, harm: str) -> None:
        self.originals = [b"genuine"]
        self._harm = harm
        self._kept: list[bytes] = []

    def crafted(self) -> Iterator[bytes]:
        yield b"forged"

    def is_same(self, data: bytes, original: bytes) -> bool:
        return data == original

    def take(self, data: bytes) -> str:
        if self._harm == "crash":
            raise KeyError(data)
        if self._harm == "effect":
            self._kept.append(data)
        return "REFUSED"

    def is_genuine(self, original: bytes) -> bool:
        return self._harm != "deaf"

    def state(self) -> object:
        return list(self._kept)

    def resident_mib(self) -> int:
        return 1


@pytest.mark.parametrize(
    ("harm", "expected_text"),
    [("crash", "KeyError"), ("effect", "had an effect"), ("deaf", "a genuine one is refused")],
)
def test_every_kind_of_harm_is_detected(harm: str, expected_text: str) -> None:
    with pytest.raises(AttackSucceeded, match=expected_text):
        attack("leaking", FaultyTarget(harm), SEED, 3)


def test_memory_growth_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    grown = iter((10, 1_000))
    target = FaultyTarget("none")
    monkeypatch.setattr(target, "resident_mib", lambda: next(grown))
    with pytest.raises(AttackSucceeded, match="from 10 to 1000 MiB"):
        attack("leaking", target, SEED, 3)


def test_same_seed_produces_the_same_faults() -> None:
    def some(seed: int) -> list[bytes]:
        rng = random.Random(seed)
        return [mutate(rng, b"some data" * 9, [b"other data"]) for _ in range(50)]

    assert some(1) == some(1) != some(2)
    assert len(set(some(1))) > 40
