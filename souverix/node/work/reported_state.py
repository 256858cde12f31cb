"""Decides whether a node's state is worth a report.

Controllers at every level keep each report in their logs. So the state is reported when something has changed that
matters, and otherwise only after a long time. Some quantities always vary a little. Small changes of these do not
matter, and do not add up unnoticed: they are compared with what was reported last, not with what was seen last.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from souverix.node.clock import US_PER_S, to_seconds
from souverix.v1 import node_pb2, options_pb2

MIN_CLOCK_STEP_S = 60
"""Smallest step of the clock that is reported: half of what it may be ahead before its controller says so."""


class _Quantity(NamedTuple):
    """A value that varies. A change matters if it is at least `min_change`, and this share of the larger value."""

    read: Callable[[node_pb2.ActualState], float | None]
    min_change: float = 0.0
    min_share: float = 0.0


def _host_start_s(state: node_pb2.ActualState) -> float | None:
    """When the host was started, by its own clock. It moves when the host is started again, or its clock is set."""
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
    **{
        name: _Quantity(partial(_runtime_value, name), min_change)
        for name, min_change in _MIN_CHANGES.items()
    },
    # Both are measured from what the link happens to carry.
    "loss_pct": _Quantity(lambda s: s.link_quality.loss_pct, min_change=2, min_share=0.5),
    "bandwidth_kbps": _Quantity(lambda s: s.link_quality.bandwidth_kbps, min_share=0.5),
    "relay.nodes": _Quantity(lambda s: s.relay.nodes, min_share=0.1),
    "relay.buffered_reports": _Quantity(lambda s: s.relay.buffered_reports, min_share=0.5),
}


def fingerprint_of(state: node_pb2.ActualState) -> str:
    """Returns what must be remembered of a reported state, for `needs_report`: a short text."""
    steady = node_pb2.ActualState()
    steady.CopyFrom(state)
    for field in ("report_time", "link_quality"):
        steady.ClearField(field)
    for field in ("uptime", *_MIN_CHANGES):
        steady.runtime.ClearField(field)
    if steady.HasField("relay"):
        for field in ("nodes", "buffered_reports", "buffered_bytes", "oldest_buffered_time"):
            steady.relay.ClearField(field)
    return json.dumps({
        "digest": hashlib.sha256(steady.SerializeToString(deterministic=True)).hexdigest(),
        "report_s": state.report_time.ToMicroseconds() / US_PER_S,
        **{name: quantity.read(state) for name, quantity in _QUANTITIES.items()},
    })  # fmt: skip


def needs_report(fingerprint: str, reported: str, max_age_s: float) -> bool:
    """Whether a state is worth a report. `reported` is the fingerprint of the last reported one; empty: none was."""
    if not reported:
        return True
    now, before = json.loads(fingerprint), json.loads(reported)
    return (
        now["digest"] != before["digest"]
        # Without its sign, because the clock may have been set back.
        or abs(now["report_s"] - before["report_s"]) >= max_age_s
        or any(
            _differs(quantity, now[name], before.get(name))
            for name, quantity in _QUANTITIES.items()
        )
    )


def _differs(quantity: _Quantity, now: float | None, before: float | None) -> bool:
    if now is None or before is None:
        return now is not before
    change = abs(now - before)
    return change > 0 and change >= max(quantity.min_change, quantity.min_share * max(now, before))
