"""The bounds of the queue before a PKCS#11 token, and the proof that a new replica gets in place of the key."""

from __future__ import annotations

import asyncio
import threading
from datetime import UTC, datetime

import pytest

from controller.install.replica import check_has_key
from controller.pki import signing_queue
from controller.pki.signing_queue import MAX_WAITING, SigningQueue
from souverix.formats.backup.layout import ORIGIN_LABEL, ORIGIN_PROOF
from souverix.join.errors import JoinRefused
from souverix.pkcs11.keys import read_authority_key
from souverix.trust.authority import Authority, new_root
from souverix.trust.keys import new_tls_key, sign_with_tls_key


@pytest.mark.usefixtures("outside")  # The test clock would not wait for the thread.
async def test_only_so_many_wait_and_only_so_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signing_queue, "MAX_WAIT_S", 0.01)
    queue, back = SigningQueue(), threading.Event()
    begun: list[bool] = []
    calls = [queue.run(lambda: begun.append(back.wait())) for _ in range(MAX_WAITING + 1)]
    *late, surplus = await asyncio.gather(*calls, return_exceptions=True)
    monkeypatch.setattr(signing_queue, "MAX_WAIT_S", 60)
    back.set()
    assert all("has not signed within" in str(each) for each in late)
    assert "calls wait for it" in str(surplus)
    assert "too slow" in queue.problem
    # Nothing more is signed for those who have given up.
    assert await queue.run(len, begun) <= 1


def test_nothing_signs_in_an_ordinary_decision() -> None:
    with pytest.raises(RuntimeError, match=r"Issuer\.submit"):
        SigningQueue().result_of(bytes)


def test_a_uri_does_not_prove_where_an_answer_is_from() -> None:
    real = new_root(new_tls_key(), "fleet.example", "global", datetime.now(UTC))
    uri = b"pkcs11:token=a;object=b?module-path=/m.so"
    named = Authority(read_authority_key(uri, None, real.key.public_key()), real.certificates)
    proof = {ORIGIN_PROOF: sign_with_tls_key(real.key, ORIGIN_LABEL + b"r2")}
    check_has_key(named, proof, b"r2")
    for files in ({}, proof):
        with pytest.raises(JoinRefused):
            check_has_key(named, files, b"r3")
