"""Tests that a nonce is valid once, for one minute, and only at its issuer."""

import pytest

from controller.features.enrollment import attempts
from controller.features.enrollment.attempts import NONCE_LIFETIME_MS, NonceIssuer
from controller.fleet.enrollment.errors import EnrollmentRejected

T0_MS = 1_800_000_000_000
CHANCE = bytes(8)


def test_nonce_is_single_use_and_expires_after_a_minute() -> None:
    given = NonceIssuer(b"k" * 32)
    nonce = given.issue(CHANCE, T0_MS)
    given.check(nonce, T0_MS)
    given.check(nonce, T0_MS + NONCE_LIFETIME_MS - 1)
    for now_ms in (T0_MS - 1, T0_MS + NONCE_LIFETIME_MS):
        with pytest.raises(EnrollmentRejected):
            given.check(nonce, now_ms)
    given.mark_used(nonce, T0_MS)
    with pytest.raises(EnrollmentRejected):
        given.check(nonce, T0_MS)


def test_nonce_from_another_issuer_is_rejected() -> None:
    given = NonceIssuer(b"k" * 32)
    nonce = given.issue(CHANCE, T0_MS)
    later = (T0_MS + NONCE_LIFETIME_MS).to_bytes(8) + nonce[8:]
    for wrong in (b"", bytes(32), nonce[:-1], nonce + b"\0", later, NonceIssuer(b"x" * 32).issue(CHANCE, T0_MS)):
        with pytest.raises(EnrollmentRejected):
            given.check(wrong, T0_MS)


def test_used_nonces_are_dropped_after_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "MAX_USED_NONCES", 2)
    given = NonceIssuer(b"k" * 32)
    used = [given.issue(bytes([n]) * 8, T0_MS) for n in range(4)]

    def remembered() -> list[bytes]:
        found = []
        for nonce in used:
            try:
                given.check(nonce, T0_MS)
            except EnrollmentRejected:
                found.append(nonce)
        return found

    for nonce in used:
        given.mark_used(nonce, T0_MS)
    assert remembered() == used[2:]
    given.mark_used(used[0], T0_MS + NONCE_LIFETIME_MS)
    assert remembered() == used[:1]
