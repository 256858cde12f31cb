"""Chooses which revision of a staged policy a node should run."""

from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.revisions.revision import Revision


def choose_revision(
    history: PolicyHistory, pinned_id: str, *, is_pin_aborted: bool, is_wave_open: bool, needs_repair: bool
) -> str:
    """Returns the ID of the revision that may be assigned to a node now, or an empty string for none.

    The first matching rule applies:

    1. The node gets the target revision if that revision is not paused, and the node's wave is open.
       All waves are open once the revision has passed them.
    2. The node gets the stable revision if its pinned revision was aborted.
    3. The node keeps its pinned revision.

    Args:
        history: The policy's history, as the node's domain sees it.
        pinned_id: The ID of the revision that is currently assigned to the node.
        is_pin_aborted: Whether that revision was aborted. It may have been pruned from `history`.
        is_wave_open: Whether the node's wave is open.
        needs_repair: Whether the node is down and occupies one of this policy's slots. Such a node does not wait for
            its wave, because the canary may need that slot.
    """
    target = history.target
    if target is None:
        return ""
    if not target.is_paused and (is_wave_open or target.has_passed_waves or needs_repair):
        return target.id
    if is_pin_aborted:
        return id_or_empty(history.stable)
    return pinned_id


def choose_first_revision(history: PolicyHistory) -> Revision | None:
    """Returns the revision for a node that joins a policy without a step: the stable revision, or its undo.

    If the domain may not run the undo yet, the stable revision is pinned, but not delivered (`unwanted_revisions.py`).
    """
    stable = history.stable
    undo = history.find_undo(stable) if stable else None
    if undo is None or not undo.is_approved or undo.is_stopped_midway or undo.is_held_for_merge:
        return stable
    return undo if not history.site or undo.is_stable or undo.is_cleared_for_site else stable


def choose_rollback(history: PolicyHistory, aborted: Revision, previous_id: str) -> str:
    """Returns the ID of the revision for a node whose pinned revision was aborted, or an empty string for none.

    This is the stable revision, or its undo if the revision that the node ran before, `previous_id`, had that undo. The
    abort of a merge must not undo a side's change as well, so the node then returns to `previous_id`, if that is ahead
    of the stable revision.
    """
    previous, first = history.find(previous_id), choose_first_revision(history)
    is_usable = aborted.branches and previous and previous.is_approved and not previous.is_aborted
    if previous and is_usable and history.is_ahead(previous, history.stable):
        return previous.id
    # A rollback can ignore freezes, pauses and waves, so it must not bring a node the undo for the first time.
    return id_or_empty(history.stable if previous and first and history.is_older(previous, first) else first)


def id_or_empty(revision: Revision | None) -> str:
    """Returns the ID of a revision, or an empty string for None."""
    return revision.id if revision else ""
