"""Starts and ends a controller's backlog holds (`federation.state.backlog_holds`), as its parent announces them."""

import math
from collections.abc import Container
from dataclasses import replace
from typing import Final

from federation.events.clock import ms_to_hlc
from federation.state.backlog_holds import BacklogHolds, add_hold
from federation.writes.proposal import Proposal

#: How far a parent's clock can be ahead. Without a limit, a hold from the future would outlast every later bundle.
MAX_CLOCK_LAG_MS: Final = 365 * 86_400_000


def start_holds(proposal: Proposal, announced_holds: BacklogHolds) -> None:
    """Holds the announced events that are new to this controller. Call it after staging any batches from the parent.

    A backlog that this commit completes needs no hold, so most reconnections store none.
    """
    holds, controller = proposal.holds, proposal.identity.controller
    for announced in announced_holds:
        if not announced.is_complete(lambda stream: proposal.stream_head(stream).received):
            hold = announced.restrict(lambda stream: stream.origin.controller != controller)
            # If the hold started in the future, its lift would also cover later holds.
            start_hlc = min(hold.start_hlc, proposal.tick())
            lag_hlc = min(hold.parent_hlc - start_hlc, ms_to_hlc(MAX_CLOCK_LAG_MS))
            hold = replace(hold.after(proposal.state.received), start_hlc=start_hlc, lag_hlc=lag_hlc)
            holds = add_hold(holds, hold)
    proposal.set_holds(holds)


def end_holds(proposal: Proposal, held_links: Container[str], until_hlc: float = math.inf) -> None:
    """Ends the holds for which the parent has nothing more to send, for example because a restore has lost the rest.

    Args:
        proposal: The commit being drafted.
        held_links: The links whose backlogs are still incomplete.
        until_hlc: The parent's clock when it exported a bundle. Later holds remain, because the bundle may be outdated.
    """
    proposal.set_holds(tuple(hold for hold in proposal.holds if hold.link in held_links or hold.parent_hlc > until_hlc))
