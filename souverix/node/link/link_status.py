"""How a node's link stands now, for `status` and `doctor`. It is sans-IO: the time is an argument."""

from __future__ import annotations

from typing import NamedTuple

from souverix.formatting import format_whole_duration
from souverix.node.link.effects import LinkClosed
from souverix.node.link.link import Link
from souverix.node.link.link_states import ESTABLISHED, LinkState, Trigger

#: How long the dialling for a visit may take before the link counts as down, in seconds.
VISIT_GRACE_S = 10.0


class LinkStatus(NamedTuple):
    """Whether the link is as it should be, and the same in words."""

    is_in_order: bool
    message: str


class LinkWatch:
    """Remembers since when a link is down, and why. Times are monotonic seconds."""

    def __init__(self, link: Link, now_s: float) -> None:
        self._link = link
        #: Since when there should be a link. Between two visits, this is in the future.
        self._due_s = now_s
        self._last: LinkClosed | None = None

    def closed(self, effect: LinkClosed, now_s: float) -> None:
        """Notes the end of a link, or of an attempt."""
        self._last = effect
        if effect.trigger is Trigger.VISIT_OVER:
            self._due_s = self._link.deadline_s()
        elif effect.was_established:
            self._due_s = now_s

    def status(self, now_s: float) -> LinkStatus:
        """Returns how the link stands."""
        link, last = self._link, self._last
        if link.state is LinkState.ISOLATED:
            return LinkStatus(False, f"linked to {link.address}, which has isolated this node")
        if link.state in ESTABLISHED:
            return LinkStatus(True, f"linked to {link.address}")
        cause = f"{link.address} has not answered yet"
        if last is not None and last.trigger is not Trigger.VISIT_OVER:
            cause = last.detail
        elif last is not None and now_s < self._due_s + VISIT_GRACE_S:
            due = format_whole_duration(max(self._due_s - now_s, 0))
            return LinkStatus(True, f"between two visits; the next is due in {due}")
        down = format_whole_duration(max(now_s - self._due_s, 0))
        return LinkStatus(False, f"not linked for {down}: {cause}")
