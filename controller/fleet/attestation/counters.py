"""Finds copied and restored TPMs: for one attestation key, the counters in quotes only grow.

The clock alone steps back after a power cut, but then the number of boots has grown. A cleared TPM has another key.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from controller.fleet.facts import timestamp
from souverix.v1 import attestation_pb2
from souverix.v1.attestation_pb2 import CounterRegression, TpmAttestation, TpmCounters

#: Name of the counters among the findings.
COUNTERS: Final = "tpm.counters"

#: Most keys whose counters are kept in memory: more than a controller has links. Others are compared with the record.
MAX_KEYS: Final = 131_072

#: Boots, resumptions, and the clock in milliseconds.
Counters = tuple[int, int, int]

NO_COUNTERS: Final[Counters] = (0, 0, 0)


class LastCounters:
    """The counters of the last quote by each attestation key. Not every quote is recorded."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[bytes, Counters] = OrderedDict()

    def exchange(self, key: bytes, counters: TpmCounters) -> Counters:
        """Keeps the counters of a quote, and returns those of the one before."""
        before = self._by_key.pop(key, NO_COUNTERS)
        self._by_key[key] = _ordered(counters)
        if len(self._by_key) > MAX_KEYS:
            self._by_key.popitem(last=False)
        return before


def open_step_back(
    counters: TpmCounters, last: Counters, recorded: TpmAttestation, accepted_ms: int, now_ms: int
) -> CounterRegression | None:
    """Returns the step back in this quote, or an earlier one unless it is that of `accepted_ms`.

    It stays, because the counters of a copy catch up. `last` and `recorded` must be of the same key, or empty.
    """
    before = max(last, _ordered(recorded.counters))
    recorded_ms = recorded.counter_regression.time.ToMilliseconds()
    if _ordered(counters) < before:
        return CounterRegression(
            time=timestamp(max(now_ms, recorded_ms + 1, accepted_ms + 1)),
            before=TpmCounters(reset_count=before[0], restart_count=before[1], clock_ms=before[2]),
            after=counters,
        )
    return recorded.counter_regression if recorded_ms > accepted_ms else None


def step_back_finding(step: CounterRegression) -> attestation_pb2.RegisterFinding:
    """Describes a step back."""
    before, after = (
        f"boot {each.reset_count}.{each.restart_count} at {each.clock_ms} ms"
        for each in (step.before, step.after)
    )
    return attestation_pb2.RegisterFinding(
        register=COUNTERS,
        reason=attestation_pb2.FINDING_REASON_BASELINE_MISMATCH,
        message=f"the TPM was cloned, or restored from a snapshot: it went back from {before} to {after}",
    )


def _ordered(counters: TpmCounters) -> Counters:
    return counters.reset_count, counters.restart_count, counters.clock_ms
