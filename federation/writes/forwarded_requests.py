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


class _Passed(NamedTuple):
    master: str
    #: Number of attempts that arrived there or may have arrived.
    tries: int


class ForwardedRequests:
    """The requests that one replica forwarded. A request without an id cannot be repeated and is not remembered."""

    def __init__(self) -> None:
        self._requests: OrderedDict[Request, _Passed] = OrderedDict()

    def master_of(self, request: Request) -> str | None:
        """Returns the controller that may have executed a request, or None."""
        passed = self._requests.get(request)
        return passed.master if passed is not None else None

    def sending(self, request: Request, master: str) -> None:
        """Records that an attempt is about to be sent."""
        if not request[1]:
            return
        earlier = self._requests.pop(request, None)
        self._requests[request] = _Passed(master, earlier.tries + 1 if earlier is not None else 1)
        if len(self._requests) > MAX_REMEMBERED:
            self._requests.popitem(last=False)

    def went_nowhere(self, request: Request) -> None:
        """Records that one attempt was certainly not executed. Other attempts still count."""
        passed = self._requests.get(request)
        if passed is None:
            return
        if passed.tries > 1:
            self._requests[request] = passed._replace(tries=passed.tries - 1)
        else:
            del self._requests[request]
