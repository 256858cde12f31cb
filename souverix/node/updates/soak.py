"""Judges a component while its update soaks (docs/use/rollouts.md)."""

from __future__ import annotations

from dataclasses import replace

from souverix.node.updates.comparison import why_irreversible_reason
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import MAX_HISTORY, Measured, Target, Update
from souverix.node.updates.states import State

SOAK_PAUSE_S = 5.0
"""Longest pause between two inspections of a component that soaks."""

RECHECK_PAUSE_S = 1.0
"""Pause after an inspection that found a problem."""

MIN_FAILURES = 3
"""Fewest inspections with a problem that are a failure."""

FORGIVEN = 0.1
"""How much of a bad inspection a good one makes up for. So a component that crashes again and again fails, too."""

MAX_UNSAVED_S = 60.0
"""Most soak time that a restart loses. Each save is a write to the disk."""


class Watch:
    """The inspections of one soak, since this process started or last changed the component. Times are monotonic."""

    def __init__(self, settings: ComponentSettings, now_s: float, *, is_up: bool = False) -> None:
        """Unless the component `is_up`, it has its time to start, as after a reboot."""
        self._settings = settings
        #: When the next inspection is due.
        self.next_s = now_s
        self._starts_until_s = now_s if is_up else now_s + settings.start_timeout_s
        #: When the last inspection was, if it was good.
        self._good_s: float | None = None
        self._unsaved_s = 0.0
        self._failures = 0.0

    @property
    def is_well(self) -> bool:
        """Whether the last inspection was good."""
        return self._good_s is not None

    @property
    def has_failed(self) -> bool:
        """Whether the component had a problem for about `healthy_s`."""
        return self._failures >= max(MIN_FAILURES, self._settings.healthy_s / RECHECK_PAUSE_S)

    def note_problem(self, now_s: float) -> None:
        """Notes a bad inspection. The time around it does not count as soaked."""
        self._good_s, self.next_s = None, now_s + RECHECK_PAUSE_S
        self._failures += now_s >= self._starts_until_s

    def note_well(self, update: Update, now_s: float) -> Update:
        """Notes a good inspection. Returns the update as it should be on the disk."""
        self._unsaved_s += 0.0 if self._good_s is None else now_s - self._good_s
        self._good_s = self._starts_until_s = now_s
        self._failures = max(0.0, self._failures - FORGIVEN)
        left_s = update.target.soak_s - update.soaked_s
        pause_s = max(RECHECK_PAUSE_S, left_s - self._unsaved_s)
        self.next_s = now_s + min(pause_s, SOAK_PAUSE_S, self._settings.inspect_interval_s)
        if left_s <= 0 or self._unsaved_s < min(left_s, update.target.soak_s / 10, MAX_UNSAVED_S):
            return update
        saved_s, self._unsaved_s = self._unsaved_s, 0.0
        return replace(update, soaked_s=update.soaked_s + saved_s)


def is_replaced_by(soaking: Update, later: Update, measured: Measured | None) -> bool:
    """Whether a soak has nothing left to watch, now that a later update has reached its state."""
    if later.state is not State.COMMITTING:
        is_for_good = later.state is State.STUCK and bool(later.irreversible_reason)
        return is_for_good or later.state is State.SOAKING
    with_any_labels = replace(soaking.target, labels=None)
    is_in_force = soaking.changes_release or (measured and measured.fits(with_any_labels))
    return later.changes_release or not is_in_force


def with_way_back_of(soaking: Update, later: Update) -> Update:
    """Returns an update that replaces a soak. If it soaks with the same release, it goes back to what was proved."""
    if (
        later.state is not State.SOAKING
        or later.changes_release
        or why_irreversible_reason(soaking)
    ):
        return later
    group = tuple(dict.fromkeys((*soaking.target.group, *later.target.group)))
    return replace(
        later,
        target=replace(later.target, group=group),
        made_in=tuple(dict.fromkeys((*soaking.attempts, *later.attempts)))[-MAX_HISTORY:],
        previous=soaking.previous,
        previous_digest=soaking.previous_digest,
        reinstalls=soaking.reinstalls,
        was_unwell=soaking.was_unwell,
    )


def standing_for(
    soaking: Update | None, target: Target, measured: Measured | None
) -> Update | None:
    """Returns a soak as the update of a later target that wants what is in force, and so needs none of its own.

    It is reported in that target's attempt, but stays in the group with which it has changed.
    """
    if soaking is None or measured is None or not measured.fits(target):
        return soaking
    if target.version and not target.command:
        relabelled = replace(soaking.target, labels=target.labels)
        soaking = replace(soaking, target=relabelled, stands_for=target.key)
    if not target.attempt:
        return soaking
    reported = replace(soaking.target, attempt=target.attempt, soak_s=target.soak_s)
    return replace(soaking, target=reported, made_in=soaking.attempts)
