"""Aspect names that are not declared in the API schema."""

from typing import Final

#: Placeholder aspects for events that the controller cannot decode because a newer release wrote them.
UNKNOWN_ASPECTS: Final = ("unknown_control", "unknown_state", "unknown_telemetry")
