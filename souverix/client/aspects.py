"""Names of aspects that no message of the contract declares."""

from __future__ import annotations

from typing import Final

#: Aspects of events that the controller itself cannot read, because a later release wrote them.
UNKNOWN_ASPECTS: Final = ("unknown_control", "unknown_state", "unknown_telemetry")
