"""Detects cloned and restored TPMs. For a given attestation key, the counters in successive quotes never decrease.

The TPM clock can go backwards after a power loss, but the boot count then increases, and it is compared first. A
cleared TPM has a different key.
"""

from collections import OrderedDict
from typing import Final

from controller.fleet.state_view import timestamp
from souverix.v1 import attestation_pb2
from souverix.v1.attestation_pb2 import CounterRegression, TpmAttestation, TpmCounters

#: The pseudo-register name used in findings about TPM counters.
COUNTERS: Final = "tpm.counters"

#: Maximum number of keys whose counters are cached, which exceeds a controller's connection count. Quotes from evicted
#: keys are compared with the recorded attestation.
MAX_KEYS: Final = 131_072

#: Boot count, resume count, and TPM clock in milliseconds.
Counters = tuple[int, int, int]

NO_COUNTERS: Final[Counters] = (0, 0, 0)


class LastCounters:
    """Caches the counters of each attestation key's latest quote, because not every quote is written to the log."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[bytes, Counters] = OrderedDict()

    def exchange(self, key: bytes, counters: TpmCounters) -> Counters:
        """Stores a quote's counters and returns the counters of the previous quote."""
        previous_counters = self._by_key.pop(key, NO_COUNTERS)
        self._by_key[key] = _as_tuple(counters)
        if len(self._by_key) > MAX_KEYS:
            self._by_key.popitem(last=False)
        return previous_counters


def find_counter_regression(
    counters: TpmCounters, last: Counters, stored_attestation: TpmAttestation, accepted_ms: int, now_ms: int
) -> CounterRegression | None:
    """Returns the counter regression in this quote, or an earlier regression that no operator has accepted yet.

    A regression persists until it is accepted, because a clone's counters eventually catch up.

    Args:
        counters: The counters in the new quote.
        last: The cached counters of the previous quote from the same key, or `NO_COUNTERS`.
        stored_attestation: The recorded attestation for the same key, or an empty message.
        accepted_ms: The time of the last regression that an operator accepted.
    """
    highest_counters = max(last, _as_tuple(stored_attestation.counters))
    recorded_ms = stored_attestation.counter_regression.time.ToMilliseconds()
    if _as_tuple(counters) < highest_counters:
        return CounterRegression(
            time=timestamp(max(now_ms, recorded_ms + 1, accepted_ms + 1)),
            before=TpmCounters(
                reset_count=highest_counters[0], restart_count=highest_counters[1], clock_ms=highest_counters[2]
            ),
            after=counters,
        )
    return stored_attestation.counter_regression if recorded_ms > accepted_ms else None


def build_regression_finding(regression: CounterRegression) -> attestation_pb2.RegisterFinding:
    """Builds the attestation finding for a counter regression."""
    before, after = (
        f"boot {counters.reset_count}.{counters.restart_count} at {counters.clock_ms} ms"
        for counters in (regression.before, regression.after)
    )
    return attestation_pb2.RegisterFinding(
        register=COUNTERS,
        reason=attestation_pb2.FINDING_REASON_BASELINE_MISMATCH,
        message=f"the TPM was cloned or restored from a snapshot: its counters went backwards from {before} to {after}",
    )


def _as_tuple(counters: TpmCounters) -> Counters:
    return counters.reset_count, counters.restart_count, counters.clock_ms
