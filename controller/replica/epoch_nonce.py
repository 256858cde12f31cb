"""Picks the nonce of a leader's writer epochs (see `federation.events.chain`)."""

import os

from federation.events.chain import EPOCH_NONCE_BYTES

#: A larger step of the wall clock may mean that the process was resumed from a memory snapshot.
MAX_CLOCK_STEP_S = 60.0


class EpochNonce:
    """A random nonce for one leadership. It changes after a clock step, because a memory snapshot would repeat it."""

    def __init__(self) -> None:
        self._nonce = b""
        self._clock_offset_s = 0.0

    def get(self, wall_ms: int, monotonic_s: float) -> bytes:
        """Returns the nonce for a commit at the given time."""
        offset_s = wall_ms / 1000 - monotonic_s
        if not self._nonce or abs(offset_s - self._clock_offset_s) > MAX_CLOCK_STEP_S:
            self._nonce, self._clock_offset_s = os.urandom(EPOCH_NONCE_BYTES), offset_s
        return self._nonce
