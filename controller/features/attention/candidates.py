"""Selects the nodes that may need attention, from the columns of the read model.

It may select too many nodes. Each one is evaluated afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from controller.fleet.attention.rules import Limits
from controller.fleet.attestation.states import Integrity
from controller.fleet.connectivity.spectrum import Mode
from controller.readmodel.columns import NodeColumns
from souverix.v1 import drift_pb2, lifecycle_pb2, node_pb2

_AWAY_OR_RETURNING: Final = (Mode.AUTONOMOUS, Mode.DISCONNECTED, Mode.RETURNING, Mode.REPLAYING)
_UNHEALTHY: Final = (node_pb2.RUNTIME_HEALTH_DEGRADED, node_pb2.RUNTIME_HEALTH_FAILED)
_NOT_VERIFIED: Final = (Integrity.FAILED, Integrity.EXPIRED, Integrity.UNKNOWN)
_PHASES: Final = (
    lifecycle_pb2.LIFECYCLE_PHASE_UPDATING,
    lifecycle_pb2.LIFECYCLE_PHASE_DEGRADED,
    lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED,
    lifecycle_pb2.LIFECYCLE_PHASE_DECOMMISSIONING,
)


def suspects(columns: NodeColumns, limits: Limits, now_ms: int) -> Iterator[str]:
    """Yields the nodes ("nodes/{id}") that may need attention according to the current columns."""
    return columns.subjects(np.flatnonzero(_may_be_in_trouble(columns, limits, now_ms)))


def attesting(columns: NodeColumns, domains: Collection[str]) -> Iterator[str]:
    """Yields the nodes ("nodes/{id}") of some domains that have sent an attestation."""
    codes = [columns.values["domain"].known(domain) for domain in domains]
    found = columns.column("present") & (columns.column("integrity") > 0)
    found &= np.isin(columns.column("domain"), [code for code in codes if code is not None])
    return columns.subjects(np.flatnonzero(found))


def run_out(columns: NodeColumns, after_ms: int, until_ms: int) -> Iterator[str]:
    """Yields the nodes ("nodes/{id}") whose verification expired after `after_ms` and not after `until_ms`."""
    ends = columns.column("attested_until_ms")
    found = columns.column("present") & (columns.column("integrity") == Integrity.VERIFIED)
    found &= (ends > after_ms) & (ends <= until_ms)
    return columns.subjects(np.flatnonzero(found))


def _may_be_in_trouble(columns: NodeColumns, limits: Limits, now_ms: int) -> npt.NDArray[np.bool_]:
    drifting = columns.column("drift_state") == drift_pb2.DRIFT_STATE_DRIFTING
    found: npt.NDArray[np.bool_] = columns.column("present") & (
        np.isin(columns.column("mode"), _AWAY_OR_RETURNING)
        | (columns.column("mode_since_ms") > now_ms - int(limits.flap_window_s * 1000))
        | drifting
        | (columns.column("drift_waived") > 0)
        | np.isin(columns.column("health"), _UNHEALTHY)
        | np.isin(columns.column("phase"), _PHASES)
        | columns.column("conflicted")
        | columns.column("incident")
        | columns.column("update_stuck")
        | np.isin(columns.column("integrity"), _NOT_VERIFIED)
        | _clock_is_off(columns, limits)
    )
    return found


def _clock_is_off(columns: NodeColumns, limits: Limits) -> npt.NDArray[np.bool_]:
    ahead_s = columns.column("clock_ahead_s")
    off: npt.NDArray[np.bool_] = (ahead_s > limits.node_clock_ahead_s) | (
        ahead_s < -limits.node_clock_behind_s
    )
    return off
