"""How far domains were behind over time, as this controller measured it (`lag_recorder.py`)."""

from __future__ import annotations

import asyncio

from controller.auth.caller import Caller
from controller.features.domains.lag_history import KEPT_MINUTES, Lag
from controller.features.domains.lag_recorder import LagRecorder
from controller.fleet.facts import timestamp
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_id
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.state.state import FederationState
from souverix.v1 import domain_pb2

MINUTE_MS = 60_000

#: Defaults for fields that a request leaves unset.
DEFAULT_MINUTES = 60
DEFAULT_POINTS = 100

MAX_POINTS = 1000

#: Lag up to these values always counts as usual, even for a domain that is nearly always in sync.
ALWAYS_USUAL_S = 60
ALWAYS_USUAL_EVENTS = 100


class DomainLags(ServicePart):
    """The measurements of one replica."""

    def __init__(self, replica: Replica, lags: LagRecorder) -> None:
        super().__init__(replica)
        self._history = lags.history

    async def get_domain_lag(
        self, request: domain_pb2.GetDomainLagRequest, caller: Caller
    ) -> domain_pb2.GetDomainLagResponse:
        """Returns how far a domain was behind. Raises `InvalidField` if `max_points` is negative."""
        check_domain(self._state, check_id(request.domain, "domain"))
        if request.max_points < 0:
            raise InvalidField("max_points", f"is negative; leave it out for {DEFAULT_POINTS}")
        end = now = wall_clock_ms() // MINUTE_MS + 1
        if request.HasField("end_time"):
            end = min(now, -(-request.end_time.ToMilliseconds() // MINUTE_MS))
        start = end - DEFAULT_MINUTES
        if request.HasField("start_time"):
            start = -(-request.start_time.ToMilliseconds() // MINUTE_MS)
        start = max(start, now - KEPT_MINUTES)
        max_points = min(request.max_points or DEFAULT_POINTS, MAX_POINTS)
        interval = max(1, -(-(end - start) // max_points))
        controller = controller_of(self._state, request.domain)
        # Intervals begin at the same times in all answers. One that began before the start is left out.
        start = -(-start // interval) * interval
        points = await asyncio.to_thread(self._history.read, controller, start, end, interval)
        usual = await asyncio.to_thread(self._history.usual, controller, now)
        reply = domain_pb2.GetDomainLagResponse(
            controller=controller,
            points=map(lag_message, points),
            usual=lag_message(_with_floor(usual)) if usual is not None else None,
        )
        reply.interval.FromSeconds(interval * 60)
        return reply


def _with_floor(usual: Lag) -> Lag:
    """Returns the usual lag, but at least `ALWAYS_USUAL_S` and `ALWAYS_USUAL_EVENTS`."""
    waiting = usual.waiting_events
    return Lag(
        usual.minute,
        max(usual.behind_s, ALWAYS_USUAL_S),
        max(waiting, ALWAYS_USUAL_EVENTS) if waiting is not None else None,
    )


def controller_of(state: FederationState, domain: str) -> str:
    """Returns the controller of a domain, or that of the nearest domain above that has one; "" if none is known."""
    return next(iter(state.authority.controllers_above(domain)), "")


def lag_message(lag: Lag) -> domain_pb2.DomainLag:
    """Returns a measurement as clients see it."""
    message = domain_pb2.DomainLag(
        start_time=timestamp(lag.minute * MINUTE_MS), waiting_events=lag.waiting_events
    )
    message.behind.FromSeconds(lag.behind_s)
    return message
