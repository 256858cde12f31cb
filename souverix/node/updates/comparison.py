"""Compares what was measured with what an update wants, on the way forward and on the way back."""

from __future__ import annotations

from dataclasses import replace

from souverix.node.updates.records import Measured, Record, Target, Update
from souverix.node.updates.states import TRANSITIONS, Outcome, State
from souverix.settings.applications import REMOVALS, REMOVED, is_as_declared
from souverix.versions import why_irreversible

MAX_REPEATS = 5
"""Most updates to the same target within an hour, so that two programs that undo each other's changes do not restart
the component all the time."""

HOUR_US = 3_600_000_000


def is_needed(target: Target, record: Record, gate_inputs: str, now_us: int) -> bool:
    """Whether a component differs from a target, and an update to it may begin now.

    `gate_inputs` is what decides now whether the node accepts the release.
    """
    measured, soaking = record.measured, record.soaking
    if target.is_empty or measured is None:
        return False
    if measured.fits(target) and not (target.is_restart or measured.needs_content(target)):
        return False
    if soaking is not None and soaking.target.is_same_change(target):
        # A release that does not stay as it was installed has failed its soak, and is not repaired.
        is_done = bool(target.command) and soaking.target.key == target.key
        if is_done or measured.has_config(target):
            return False
    last = record.last_try(target)
    if last is None:
        return True
    if target.command and last.target.key == target.key:
        return last.state is State.UNDONE and not (
            last.has_come_up or is_undone_often(target, record, now_us)
        )
    if last.state is State.UNDONE:
        return not is_undone_often(target, record, now_us)
    return last.has_come_up or last.refused_with not in ("", gate_inputs)


def is_undone_often(target: Target, record: Record, now_us: int) -> bool:
    """Whether a component was brought to a target so often that others must undo it."""
    done = (
        update.target.key == target.key
        and update.has_come_up
        and update.has_labels_of(target)
        # An update with a later time began when the clock was wrong.
        and now_us - HOUR_US < update.start_us <= now_us
        for update in record.history
    )
    return sum(done) >= MAX_REPEATS


def new_update(target: Target, record: Record, now_us: int) -> Update:
    """Returns the update from what was measured to a target."""
    measured = record.measured or Measured()
    installed = (
        update.target
        for update in record.updates
        if update.has_come_up
        and update.target.payload
        and update.target.version == measured.version
        and measured.digest in ("", update.target.installed_digest)
    )
    source = next(installed, Target())
    previous = Target(
        version=measured.version,
        payload=source.payload,
        release=source.release,
        config=measured.config,
        generation=measured.files.generation if measured.files else "",
        updater=REMOVED if measured.updater in REMOVALS else "",
    )
    return Update(
        target=target,
        previous=previous,
        previous_digest=measured.digest,
        reinstalls=measured.version == target.version and measured.needs_content(target),
        was_unwell=measured.health in ("degraded", "failed") and not previous.is_empty,
        start_us=now_us,
        change_us=now_us,
    )


def after_outcome(update: Update, outcome: Outcome, now_us: int) -> Update:
    """Returns an update in the state that follows an outcome."""
    transition = TRANSITIONS[update.state, outcome]
    return replace(
        update,
        state=transition.to,
        reason=transition.description if outcome is Outcome.UNDONE else update.reason,
        change_us=now_us,
        interruptions=0,
        soak_start_us=now_us if transition.to is State.SOAKING else update.soak_start_us,
    )


def difference(measured: Measured, update: Update) -> str:
    """Says in which way a component is not as the state of its update wants it; empty if it is."""
    desired = update.target
    if update.state is State.ROLLING_BACK:
        # What was there before can have been damaged already, and its content need not be known.
        desired = replace(update.previous, payload=update.previous_digest, release=None)
        files = measured.files and replace(measured.files, is_stale=False)
        measured = replace(measured, damage="", files=files)
        if update.is_first_config and measured.config == update.target.config:
            return "it still has the configuration"
    if update.state is State.SOAKING:
        desired = replace(desired, config="")  # Another one may have been asked for since.
        measured = replace(measured, files=None)
    if not is_as_declared(desired.updater, measured.updater):
        return "it is still there" if desired.is_removal else "it is not installed"
    if desired.version not in ("", measured.version):
        return f"version {measured.version or 'none'} is there, not {desired.version}"
    if not measured.has_release(desired):
        return measured.damage or f"{measured.digest} is there, not {desired.installed_digest}"
    if not measured.fits(desired):
        of_files = measured.files.difference(desired.labels) if measured.files else ""
        return of_files or "it does not use the configuration"
    # It need only be as well as before. On the way back, there is nothing better to go to.
    may_be_degraded = update.was_unwell or update.state is State.ROLLING_BACK
    healthy = ("", "ok", "degraded") if may_be_degraded else ("", "ok")
    if measured.health not in healthy:
        return f"it is {measured.health}: {measured.reason or 'no reason given'}"
    return ""


def why_irreversible_reason(update: Update) -> str:
    """Says why an update that was applied cannot be taken back; empty if it can."""
    if update.target.is_removal:
        return "the node does not take a removal back"
    if update.irreversible_reason:
        return (
            f"cannot roll back from version {update.target.version}: {update.irreversible_reason}"
        )
    only_configures = update.is_first_config and not update.target.version
    return "there was nothing before it" if update.previous.is_empty and not only_configures else ""


def why_forbidden(target: Target, record: Record) -> str:
    """Returns why the update in progress, to `target`, would cross an irreversible release, or an empty string.

    The controller checks this too, but only against the last report, which may be missing or stale.
    """
    replaced = [(each.previous.version, each.target.version) for each in record.updates]
    running = replaced[0][0]
    return why_irreversible(running, target.version, target.irreversible_versions, replaced[1:])


def content_variables(verb: str, desired: Target, update: Update | None) -> dict[str, str]:
    """Returns the variables that tell an updater which content is wanted, and whether it may fetch any."""
    digest, is_required = desired.installed_digest, desired.requires_content
    if update is not None:
        digest = update.previous_digest if verb == "rollback" else digest
        is_required = is_required or update.target.requires_content
    return {"SOUVERIX_DIGEST": digest, "SOUVERIX_CONTENT_REQUIRED": "yes" if is_required else ""}
