"""Tracks requests that were forwarded to another controller and may have been executed there.

This controller does not execute a tracked request locally, because the request could then run twice.
"""

from collections import OrderedDict
from typing import NamedTuple

#: Maximum number of tracked requests, far more than can be in flight when a link fails.
MAX_TRACKED_REQUESTS = 100_000

#: The principal and the request ID.
RequestKey = tuple[str, str]


class _ForwardedRequest(NamedTuple):
    destination: str
    #: Number of attempts that may have reached the master-of-record.
    attempts: int


class ForwardedRequests:
    """The requests forwarded by one replica. Requests without an ID cannot be retried, so they are not tracked."""

    def __init__(self) -> None:
        self._requests: OrderedDict[RequestKey, _ForwardedRequest] = OrderedDict()

    def forwarded_to(self, request: RequestKey) -> str | None:
        """Returns the controller that may have executed a request, or None."""
        forwarded = self._requests.get(request)
        return forwarded.destination if forwarded is not None else None

    def record_attempt(self, request: RequestKey, destination: str) -> None:
        """Records that an attempt is about to be sent."""
        _, request_id = request
        if not request_id:
            return
        previous = self._requests.pop(request, None)
        self._requests[request] = _ForwardedRequest(destination, previous.attempts + 1 if previous is not None else 1)
        if len(self._requests) > MAX_TRACKED_REQUESTS:
            self._requests.popitem(last=False)

    def cancel_attempt(self, request: RequestKey) -> None:
        """Records that one attempt was definitely not executed. The request stays tracked if others may have been."""
        forwarded = self._requests.get(request)
        if forwarded is None:
            return
        if forwarded.attempts > 1:
            self._requests[request] = forwarded._replace(attempts=forwarded.attempts - 1)
        else:
            del self._requests[request]
