"""Counts the open join tokens and the machines that await approval."""

from __future__ import annotations

import contextlib

from controller.fleet.enrollment.enrollments import EnrollmentIndex
from controller.replica.replica import Replica


class LazyEnrollmentIndex:
    """Builds the index of open join tokens and pending enrollments on first use."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._counts: EnrollmentIndex | None = None
        self._listening = contextlib.ExitStack()

    def get(self) -> EnrollmentIndex:
        """Returns the index, which is built on the first call and then updated with every commit."""
        if self._counts is None:
            self._counts = EnrollmentIndex(self._replica.state)
            self._listening.enter_context(self._replica.changes.listen(self._counts.note))
        return self._counts

    async def stop(self) -> None:
        """Stops updating the index."""
        self._listening.close()
