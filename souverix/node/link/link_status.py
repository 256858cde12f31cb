"""Computes the link status shown by `status` and `doctor`. This module does no I/O; callers pass in the time."""

from typing import NamedTuple

from souverix.formatting import format_whole_duration
from souverix.node.link.effects import LinkClosed
from souverix.node.link.link import Link
from souverix.node.link.link_states import ESTABLISHED_STATES, LinkState, LinkTrigger

#: Seconds that a scheduled connection may be overdue before the link is reported as down.
SCHEDULE_GRACE_S = 10.0


class LinkStatus(NamedTuple):
    """Whether the link is healthy, with a human-readable description."""

    is_healthy: bool
    message: str


class LinkWatch:
    """Tracks when and why the link went down. Times are monotonic seconds."""

    def __init__(self, link: Link, now_s: float) -> None:
        self._link = link
        #: The time from which the link is expected to be up. Between scheduled connections it is in the future.
        self._due_s = now_s
        self._last_close: LinkClosed | None = None

    def record_close(self, effect: LinkClosed, now_s: float) -> None:
        """Records a closed link or a failed connection attempt."""
        self._last_close = effect
        if effect.trigger is LinkTrigger.SCHEDULED_DISCONNECT:
            self._due_s = self._link.deadline_s()
        elif effect.was_established:
            self._due_s = now_s

    def status(self, now_s: float) -> LinkStatus:
        """Returns the current link status."""
        link, last_close = self._link, self._last_close
        if link.state is LinkState.ISOLATED:
            return LinkStatus(False, f"connected to {link.address}, but the controller has isolated this node")
        if link.state in ESTABLISHED_STATES:
            return LinkStatus(True, f"connected to {link.address}")
        cause = f"{link.address} has not responded yet"
        if last_close is not None and last_close.trigger is not LinkTrigger.SCHEDULED_DISCONNECT:
            cause = last_close.detail
        elif last_close is not None and now_s < self._due_s + SCHEDULE_GRACE_S:
            time_until_due = format_whole_duration(max(self._due_s - now_s, 0))
            return LinkStatus(True, f"idle; next scheduled connection in {time_until_due}")
        downtime = format_whole_duration(max(now_s - self._due_s, 0))
        return LinkStatus(False, f"disconnected for {downtime}: {cause}")
