"""Rate limiting and single-use nonces for enrollment. Callers supply the current time."""

import hashlib
import hmac
from collections import OrderedDict

from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.scheduling.token_bucket import TokenBucket
from souverix.trust.renewal import NONCE_BYTES

#: Maximum number of tracked callers (about 200 bytes each). The least recently seen caller is evicted first.
MAX_TRACKED_CALLERS = 4096


class AttemptLimiter:
    """A per-caller token bucket that allows `burst` recorded attempts, and then `per_s` attempts per second."""

    def __init__(self, per_s: float, burst: int) -> None:
        self._per_s = per_s
        self._burst = burst
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def wait_s(self, caller: str, now_s: float) -> float:
        """Returns the seconds until a caller may try again, or 0 if it is not being limited."""
        bucket = self._buckets.get(caller)
        return bucket.wait_s(now_s) if bucket is not None else 0.0

    def record(self, caller: str, now_s: float) -> None:
        """Counts an attempt against a caller's limit."""
        bucket = self._buckets.get(caller)
        if bucket is None:
            bucket = self._buckets[caller] = TokenBucket(self._per_s, self._burst, now_s)
            if len(self._buckets) > MAX_TRACKED_CALLERS:
                self._buckets.popitem(last=False)
        self._buckets.move_to_end(caller)
        bucket.take(now_s)


#: Nonce lifetime: long enough for a signature and a round trip on a very slow link.
NONCE_LIFETIME_MS = 60_000

#: Maximum number of used nonces to remember. An evicted nonce could be replayed, but the resulting certificate is
#: useless without the private key.
MAX_USED_NONCES = 65_536

RANDOM_BYTES = 8
_TIME_BYTES = 8


class NonceIssuer:
    """Issues and validates single-use nonces, authenticated with a per-process HMAC `key`."""

    def __init__(self, key: bytes, lifetime_ms: int = NONCE_LIFETIME_MS) -> None:
        self._lifetime_ms = lifetime_ms
        self._key = key
        self._used_nonces: OrderedDict[bytes, int] = OrderedDict()

    def issue(self, random_bytes: bytes, now_ms: int) -> bytes:
        """Returns a new nonce. `random_bytes` is `RANDOM_BYTES` bytes of random data."""
        prefix = now_ms.to_bytes(_TIME_BYTES) + random_bytes
        return prefix + self._mac(prefix)

    def check(self, nonce: bytes, now_ms: int) -> None:
        """Raises `EnrollmentRejected` unless the nonce was issued by this process and is unexpired and unused."""
        prefix = nonce[: _TIME_BYTES + RANDOM_BYTES]
        is_authentic = hmac.compare_digest(nonce[len(prefix) :], self._mac(prefix))
        age_ms = now_ms - int.from_bytes(nonce[:_TIME_BYTES])
        if (
            len(nonce) != NONCE_BYTES
            or not is_authentic
            or not 0 <= age_ms < self._lifetime_ms
            or nonce in self._used_nonces
        ):
            raise EnrollmentRejected(
                "RECOVERY_NONCE_UNKNOWN",
                "the nonce is unknown, expired or already used; restart the certificate recovery",
            )

    def mark_used(self, nonce: bytes, now_ms: int) -> None:
        """Marks a nonce as used."""
        while self._used_nonces and (
            len(self._used_nonces) >= MAX_USED_NONCES or next(iter(self._used_nonces.values())) <= now_ms
        ):
            self._used_nonces.popitem(last=False)
        self._used_nonces[nonce] = now_ms + self._lifetime_ms

    def _mac(self, prefix: bytes) -> bytes:
        mac = hmac.digest(self._key, prefix, hashlib.sha256)
        return mac[: NONCE_BYTES - _TIME_BYTES - RANDOM_BYTES]
