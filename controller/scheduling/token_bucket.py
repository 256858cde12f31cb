"""A token bucket rate limiter. The caller supplies the current time."""


class TokenBucket:
    """Allows a burst, then a steady rate."""

    __slots__ = ("_burst", "_last_refill_s", "_tokens", "_tokens_per_s")

    def __init__(self, tokens_per_s: float, burst: int, now_s: float) -> None:
        self._tokens_per_s = tokens_per_s
        self._burst = burst
        self._tokens = float(burst)
        self._last_refill_s = now_s

    def take(self, now_s: float) -> bool:
        """Consumes a token. Returns False if none is available."""
        self._refill(now_s)
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def wait_s(self, now_s: float) -> float:
        """Returns the seconds until a token is available."""
        self._refill(now_s)
        return max(0.0, (1 - self._tokens) / self._tokens_per_s)

    def is_full(self, now_s: float) -> bool:
        """Returns whether the bucket is full, in which case it can be discarded and recreated without any effect."""
        self._refill(now_s)
        return self._tokens >= self._burst

    def _refill(self, now_s: float) -> None:
        self._tokens = min(self._burst, self._tokens + (now_s - self._last_refill_s) * self._tokens_per_s)
        self._last_refill_s = now_s
