"""Decides whether a node's state has changed enough to be reported.

Controllers at every level store each report in their logs, so the state is reported only after a significant change or
when the last report is old. Small fluctuations in noisy values are ignored. Values are compared with the last report
rather than the last observation, so gradual drift is still reported eventually.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from souverix.node.clock import US_PER_S, to_seconds
from souverix.v1 import node_pb2, options_pb2

MIN_CLOCK_STEP_S = 60
"""Smallest clock step that triggers a report: half the clock skew at which the controller raises a warning."""


class _Quantity(NamedTuple):
    """A noisy value. A change is significant if it reaches both `min_change` and `min_ratio` of the larger value."""

    read: Callable[[node_pb2.ActualState], float | None]
    min_change: float = 0.0
    min_ratio: float = 0.0


def _host_start_s(state: node_pb2.ActualState) -> float | None:
    """Returns the host's boot time on its own clock. It changes on a reboot or when the clock is set."""
    if not state.runtime.HasField("uptime"):
        return None
    return state.report_time.ToMicroseconds() / US_PER_S - to_seconds(state.runtime.uptime)


def _runtime_value(name: str, state: node_pb2.ActualState) -> Any:
    return next((value for field, value in state.runtime.ListFields() if field.name == name), None)


_MIN_CHANGE_OPTION: Any = options_pb2.min_change

#: The fields of `RuntimeState` that have the option `min_change`.
_MIN_CHANGES: Mapping[str, float] = {
    field.name: min_change
    for field in node_pb2.RuntimeState.DESCRIPTOR.fields
    if (min_change := field.GetOptions().Extensions[_MIN_CHANGE_OPTION])
}

_QUANTITIES: Mapping[str, _Quantity] = {
    "host_start_s": _Quantity(_host_start_s, min_change=MIN_CLOCK_STEP_S),
    **{name: _Quantity(partial(_runtime_value, name), min_change) for name, min_change in _MIN_CHANGES.items()},
    # Loss and bandwidth are estimated passively from existing traffic, so they are noisy.
    "loss_pct": _Quantity(lambda state: state.link_quality.loss_pct, min_change=2, min_ratio=0.5),
    "bandwidth_kbps": _Quantity(lambda state: state.link_quality.bandwidth_kbps, min_ratio=0.5),
    "relay.nodes": _Quantity(lambda state: state.relay.nodes, min_ratio=0.1),
    "relay.buffered_reports": _Quantity(lambda state: state.relay.buffered_reports, min_ratio=0.5),
}


def compute_fingerprint(state: node_pb2.ActualState) -> str:
    """Returns a compact summary of a state, to be stored and later passed to `needs_report`."""
    stable_fields = node_pb2.ActualState()
    stable_fields.CopyFrom(state)
    for field in ("report_time", "link_quality"):
        stable_fields.ClearField(field)
    for field in ("uptime", *_MIN_CHANGES):
        stable_fields.runtime.ClearField(field)
    if stable_fields.HasField("relay"):
        for field in ("nodes", "buffered_reports", "buffered_bytes", "oldest_buffered_time"):
            stable_fields.relay.ClearField(field)
    return json.dumps({
        "digest": hashlib.sha256(stable_fields.SerializeToString(deterministic=True)).hexdigest(),
        "components": [component.name for component in state.components if not component.is_unmanaged],
        "report_s": state.report_time.ToMicroseconds() / US_PER_S,
        **{name: quantity.read(state) for name, quantity in _QUANTITIES.items()},
    })  # fmt: skip


def find_new_components(names: Sequence[str], last_fingerprint: str, was_updated: Callable[[str], bool]) -> set[str]:
    """Returns those of `names` that had no updater in the last reported state, if there is such a state.

    A fingerprint from release 0.1.0 names no components, so only an earlier update shows that one is not new.
    """
    if not last_fingerprint:
        return set()
    return set(names).difference(json.loads(last_fingerprint).get("components", filter(was_updated, names)))


def needs_report(fingerprint: str, last_fingerprint: str, max_age_s: float) -> bool:
    """Returns whether the state changed significantly since `last_fingerprint`, or the last report is too old."""
    if not last_fingerprint:
        return True
    current_values, previous_values = json.loads(fingerprint), json.loads(last_fingerprint)
    return (
        current_values["digest"] != previous_values["digest"]
        # Use the absolute value, because the clock may have moved backwards.
        or abs(current_values["report_s"] - previous_values["report_s"]) >= max_age_s
        or any(
            _is_significant_change(quantity, current_values[name], previous_values.get(name))
            for name, quantity in _QUANTITIES.items()
        )
    )


def _is_significant_change(quantity: _Quantity, current_value: float | None, previous_value: float | None) -> bool:
    if current_value is None or previous_value is None:
        return current_value is not previous_value
    change = abs(current_value - previous_value)
    return change > 0 and change >= max(quantity.min_change, quantity.min_ratio * max(current_value, previous_value))
