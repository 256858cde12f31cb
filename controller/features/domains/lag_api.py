"""GetDomainLag: returns the sync lag history that this controller measured (see `lag_recorder.py`)."""

import asyncio

from controller.auth.caller import Caller
from controller.features.domains.lag_history import RETENTION_MINUTES, Lag
from controller.features.domains.lag_recorder import LagRecorder
from controller.fleet.state_view import timestamp
from controller.fleet.twin.domain import check_domain
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.limits.values import check_id
from federation.state.state import FederationState
from souverix.v1 import domain_pb2

MINUTE_MS = 60_000

#: Defaults for fields that a request leaves unset.
DEFAULT_MINUTES = 60
DEFAULT_POINTS = 100

MAX_POINTS = 1000

#: Lower limits for the baseline. Lag up to these values is normal even for a domain that is nearly always in sync.
MIN_BASELINE_S = 60
MIN_BASELINE_EVENTS = 100


class DomainLags(ServicePart):
    """Implements GetDomainLag."""

    def __init__(self, replica: Replica, lags: LagRecorder) -> None:
        super().__init__(replica)
        self._history = lags.history

    async def get_domain_lag(
        self, request: domain_pb2.GetDomainLagRequest, caller: Caller
    ) -> domain_pb2.GetDomainLagResponse:
        """Returns a domain's sync lag over time. Raises `InvalidField` if `max_points` is negative."""
        check_domain(self._state, check_id(request.domain, "domain"))
        if request.max_points < 0:
            raise InvalidField("max_points", f"must not be negative; omit it to use the default of {DEFAULT_POINTS}")
        end_minute = current_minute = wall_clock_ms() // MINUTE_MS + 1
        if request.HasField("end_time"):
            end_minute = min(current_minute, -(-request.end_time.ToMilliseconds() // MINUTE_MS))
        start_minute = end_minute - DEFAULT_MINUTES
        if request.HasField("start_time"):
            start_minute = -(-request.start_time.ToMilliseconds() // MINUTE_MS)
        start_minute = max(start_minute, current_minute - RETENTION_MINUTES)
        max_points = min(request.max_points or DEFAULT_POINTS, MAX_POINTS)
        interval_minutes = max(1, -(-(end_minute - start_minute) // max_points))
        controller = find_serving_controller(self._state, request.domain)
        # Align the intervals so that all responses use the same boundaries. A partial first interval is omitted.
        start_minute = -(-start_minute // interval_minutes) * interval_minutes
        points = await asyncio.to_thread(self._history.read, controller, start_minute, end_minute, interval_minutes)
        baseline = await asyncio.to_thread(self._history.compute_baseline, controller, current_minute)
        reply = domain_pb2.GetDomainLagResponse(
            controller=controller,
            points=map(to_lag_message, points),
            usual=to_lag_message(_clamp_baseline(baseline)) if baseline is not None else None,
        )
        reply.interval.FromSeconds(interval_minutes * 60)
        return reply


def _clamp_baseline(baseline: Lag) -> Lag:
    """Raises a baseline to at least `MIN_BASELINE_S` and `MIN_BASELINE_EVENTS`."""
    waiting_events = baseline.waiting_events
    return Lag(
        baseline.minute,
        max(baseline.behind_s, MIN_BASELINE_S),
        max(waiting_events, MIN_BASELINE_EVENTS) if waiting_events is not None else None,
    )


def find_serving_controller(state: FederationState, domain: str) -> str:
    """Returns the ID of the controller that serves a domain, or an empty string if it is unknown.

    A domain without its own controller is served by the nearest ancestor's controller.
    """
    return next(iter(state.authority.controllers_on_path(domain)), "")


def to_lag_message(lag: Lag) -> domain_pb2.DomainLag:
    """Converts a lag measurement to its API message."""
    message = domain_pb2.DomainLag(start_time=timestamp(lag.minute * MINUTE_MS), waiting_events=lag.waiting_events)
    message.behind.FromSeconds(lag.behind_s)
    return message
