"""Protects the joining of machines: limits failed attempts, and makes nonces that count once. Times are arguments."""

from __future__ import annotations

import hashlib
import hmac
from collections import OrderedDict

from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.scheduling.token_bucket import TokenBucket
from souverix.trust.renewal import NONCE_BYTES

#: How many callers are remembered, at some 200 bytes each. Above it, the one seen least recently is forgotten.
MAX_REMEMBERED = 4096


class Attempts:
    """Allows each caller a burst of failures, then a steady rate. Successful attempts do not count."""

    def __init__(self, per_s: float, burst: int) -> None:
        self._per_s = per_s
        self._burst = burst
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def wait_s(self, caller: str, now_s: float) -> float:
        """Returns the seconds until a caller may try again. 0: now."""
        bucket = self._buckets.get(caller)
        return bucket.wait_s(now_s) if bucket is not None else 0.0

    def note(self, caller: str, now_s: float) -> None:
        """Records a failure of a caller."""
        bucket = self._buckets.get(caller)
        if bucket is None:
            bucket = self._buckets[caller] = TokenBucket(self._per_s, self._burst, now_s)
            if len(self._buckets) > MAX_REMEMBERED:
                self._buckets.popitem(last=False)
        self._buckets.move_to_end(caller)
        bucket.take(now_s)


#: How long a nonce is valid: enough for a round trip on the worst link, and a signature.
LIFE_MS = 60_000

#: How many used nonces are remembered. Above it, the oldest could be used again. That gives an attacker nothing: what
#: it signs is useful only to the holder of the same key.
MAX_USED = 65_536

RANDOM_BYTES = 8
_TIME_BYTES = 8


class Nonces:
    """The nonces of one process. `key` is generated when the process starts."""

    def __init__(self, key: bytes, life_ms: int = LIFE_MS) -> None:
        self._life_ms = life_ms
        self._key = key
        self._used: OrderedDict[bytes, int] = OrderedDict()

    def issue(self, random_bytes: bytes, now_ms: int) -> bytes:
        """Returns a new nonce. `random_bytes` is `RANDOM_BYTES` bytes of random data."""
        prefix = now_ms.to_bytes(_TIME_BYTES) + random_bytes
        return prefix + self._mac(prefix)

    def check(self, nonce: bytes, now_ms: int) -> None:
        """Raises `EnrollmentRejected` unless the nonce was issued here, is recent, and was not used."""
        prefix = nonce[: _TIME_BYTES + RANDOM_BYTES]
        is_ours = hmac.compare_digest(nonce[len(prefix) :], self._mac(prefix))
        age_ms = now_ms - int.from_bytes(nonce[:_TIME_BYTES])
        if (
            len(nonce) != NONCE_BYTES
            or not is_ours
            or not 0 <= age_ms < self._life_ms
            or nonce in self._used
        ):
            raise EnrollmentRejected(
                "RECOVERY_NONCE_UNKNOWN",
                "the nonce was not given out here, was used, or is too old; begin the recovery anew",
            )

    def use(self, nonce: bytes, now_ms: int) -> None:
        """Marks a nonce as used."""
        while self._used and (
            len(self._used) >= MAX_USED or next(iter(self._used.values())) <= now_ms
        ):
            self._used.popitem(last=False)
        self._used[nonce] = now_ms + self._life_ms

    def _mac(self, prefix: bytes) -> bytes:
        mac = hmac.digest(self._key, prefix, hashlib.sha256)
        return mac[: NONCE_BYTES - _TIME_BYTES - RANDOM_BYTES]
