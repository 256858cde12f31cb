"""Remembers requests that were forwarded to another controller and may have been executed there.

While a request is remembered, this controller does not execute it itself, so that it is not executed twice.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

#: Number of remembered requests. This is many more than can be pending when a link breaks.
MAX_REMEMBERED = 100_000

#: The principal and the request id.
Request = tuple[str, str]


class _Forwarded(NamedTuple):
    master: str
    #: Number of attempts that arrived there or may have arrived.
    attempts: int


class ForwardedRequests:
    """The requests that one replica forwarded. A request without an id cannot be repeated and is not remembered."""

    def __init__(self) -> None:
        self._requests: OrderedDict[Request, _Forwarded] = OrderedDict()

    def master_of(self, request: Request) -> str | None:
        """Returns the controller that may have executed a request, or None."""
        forwarded = self._requests.get(request)
        return forwarded.master if forwarded is not None else None

    def sending(self, request: Request, master: str) -> None:
        """Records that an attempt is about to be sent."""
        _, request_id = request
        if not request_id:
            return
        earlier = self._requests.pop(request, None)
        self._requests[request] = _Forwarded(
            master, earlier.attempts + 1 if earlier is not None else 1
        )
        if len(self._requests) > MAX_REMEMBERED:
            self._requests.popitem(last=False)

    def not_executed(self, request: Request) -> None:
        """Records that one attempt was certainly not executed. Other attempts still count."""
        forwarded = self._requests.get(request)
        if forwarded is None:
            return
        if forwarded.attempts > 1:
            self._requests[request] = forwarded._replace(attempts=forwarded.attempts - 1)
        else:
            del self._requests[request]
