"""The three rules that choose a node's revision of a staged policy."""

from __future__ import annotations

from controller.fleet.revisions.history import PolicyHistory, Revision


def choose(
    history: PolicyHistory,
    pinned: str,
    *,
    is_pin_aborted: bool,
    is_wave_open: bool,
    needs_repair: bool,
) -> str:
    """Returns the ID of the revision that a node may take now, or an empty string for none.

    The first matching rule applies:

    1. The node gets the target if the target is neither paused nor suspended, and the node's wave is open. All waves of
       a stable revision are open. A node that `needs_repair` is down and holds this policy's slot. It does not wait for
       its wave, because the canary may need that slot.
    2. The node gets the stable revision if its `pinned` revision was aborted, even if `history` has pruned it.
    3. The node keeps its revision.
    """
    target = history.target
    if target is None:
        return ""
    is_held = target.is_paused or target.is_suspended
    if not is_held and (is_wave_open or target.is_stable or needs_repair):
        return target.id
    if is_pin_aborted:
        return id_of(history.stable)
    return pinned


def id_of(revision: Revision | None) -> str:
    """Returns the ID of a revision, or an empty string for None."""
    return revision.id if revision else ""
