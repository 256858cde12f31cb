"""Compares a component's measured state with the target of an update or rollback."""

from dataclasses import replace

from souverix.component_versions import explain_irreversible
from souverix.node.updates.records import ComponentRecord, Measurement, Target, Update
from souverix.node.updates.states import TRANSITIONS, StateOutcome, UpdateState
from souverix.settings.applications import REMOVALS, REMOVED, is_updater_satisfied

MAX_HOURLY_REPEATS = 5
"""Maximum number of updates to the same target per hour. Prevents a restart loop when another tool keeps reverting the
change.
"""

HOUR_US = 3_600_000_000


def is_update_needed(target: Target, record: ComponentRecord, gate_inputs: str, now_us: int) -> bool:
    """Returns whether the component differs from `target` and an update may start now.

    `gate_inputs` is a digest of the current release verification inputs. A rejected release is retried when it changes.
    """
    measurement = record.measured
    if target.is_empty or measurement is None:
        return False
    if measurement.matches(target) and not (target.is_restart or measurement.needs_content(target)):
        return False
    last_update = record.find_last_update(target)
    if last_update is None:
        return True
    if target.command and last_update.target.key == target.key:
        return last_update.state is UpdateState.UNDONE and not (
            last_update.has_passed_verification or is_reverted_repeatedly(target, record, now_us)
        )
    if last_update.state is UpdateState.UNDONE or last_update.is_superseded or last_update.is_interrupted:
        return not is_reverted_repeatedly(target, record, now_us)
    return last_update.has_passed_verification or last_update.rejection_digest not in ("", gate_inputs)


def find_reached(target: Target, record: ComponentRecord) -> str:
    """Returns the new value of `record.reached`, after the component has been compared with `target`."""
    if target.deadline is None:
        return ""
    measurement, key = record.measured, target.key_with_labels
    is_on_target = measurement is not None and measurement.matches(target) and not measurement.needs_content(target)
    return key if is_on_target or record.reached == key else ""


def interrupts(target: Target, soaking: Update) -> bool:
    """Returns whether `target` is a further change that the controller has exempted from waiting for a soak."""
    attempt = soaking.target.attempt
    if not attempt or target.interrupted_attempt != attempt:
        return False
    return target.attempt not in ("", attempt) or not target.is_same_change(soaking.target)


def is_reverted_repeatedly(target: Target, record: ComponentRecord, now_us: int) -> bool:
    """Returns whether the target was reapplied so often in the last hour that another tool must be reverting it."""
    recent_successes = (
        update.target.key == target.key
        and update.has_passed_verification
        and update.has_same_labels(target)
        # Ignore start times in the future, which were recorded while the clock was wrong.
        and now_us - HOUR_US < update.start_us <= now_us
        for update in record.history
    )
    return sum(recent_successes) >= MAX_HOURLY_REPEATS


def new_update(target: Target, record: ComponentRecord, now_us: int) -> Update:
    """Creates an update from the measured state to `target`."""
    measurement = record.measured or Measurement()
    if target.attempt and any(_has_soaked(update, target) for update in record.history):
        target = replace(target, soak_s=0.0, group=())  # Only drift or a label change is left to apply.
    elif unproven := _find_unproven_release(target, record):
        target = replace(target, attempt=unproven.attempt, soak_s=unproven.soak_s)
    installed_targets = (
        update.target
        for update in record.updates
        if update.has_passed_verification
        and update.target.payload
        and update.target.version == measurement.version
        and measurement.digest in ("", update.target.installed_digest)
    )
    installed_target = next(installed_targets, Target())
    previous_target = Target(
        version=measurement.version,
        payload=installed_target.payload,
        release=installed_target.release,
        config=measurement.config,
        generation=measurement.files.generation if measurement.files else "",
        updater=REMOVED if measurement.updater in REMOVALS else "",
    )
    return Update(
        target=target,
        previous=previous_target,
        previous_digest=measurement.digest,
        reinstalls=measurement.version == target.version and measurement.needs_content(target),
        was_unhealthy=measurement.health in ("degraded", "failed") and not previous_target.is_empty,
        was_failed=measurement.health == "failed",
        previously_exposed=measurement.exposed_files,
        start_us=now_us,
        change_us=now_us,
    )


def _find_unproven_release(target: Target, record: ComponentRecord) -> Target | None:
    """Returns the rollout target whose soak must be repeated, because `target` would reinstall its release unprotected.

    For example, sip 2.0 fails its soak, and an override then changes only the configuration of sip 2.0.
    """
    if target.attempt or target.version in ("", record.measured.version if record.measured else ""):
        return None
    soaked_releases = (update for update in record.history if update.changes_release and update.soak_start_us)
    update = next((update for update in soaked_releases if update.target.version == target.version), None)
    return update.target if update and update.state is not UpdateState.SUCCEEDED else None


def _has_soaked(update: Update, target: Target) -> bool:
    is_same = update.target.attempt == target.attempt and update.target.is_same_change(target)
    return is_same and update.state is UpdateState.SUCCEEDED


def advance_update(update: Update, outcome: StateOutcome, now_us: int) -> Update:
    """Returns the update after the state transition for `outcome`."""
    transition = TRANSITIONS[update.state, outcome]
    return replace(
        update,
        state=transition.to,
        reason=transition.description if outcome is StateOutcome.UNDONE else update.reason,
        change_us=now_us,
        interruptions=0,
        soak_start_us=now_us if transition.to is UpdateState.SOAKING else update.soak_start_us,
    )


def describe_difference(measured: Measurement, update: Update) -> str:
    """Describes how the component differs from the state that its update expects, or returns an empty string."""
    desired_target = update.target
    if update.state is UpdateState.ROLLING_BACK:
        # The rollback target may already have been corrupt, and its digest may be unknown.
        desired_target = replace(update.previous, payload=update.previous_digest, release=None)
        files = measured.files and replace(measured.files, is_stale=False)
        measured = replace(measured, damage="", files=files)
        if update.is_first_config and measured.config == update.target.config:
            return "the new configuration is still in place"
    if update.state is UpdateState.SOAKING:
        # A modified release fails the soak, but a modified configuration is only repaired after it.
        desired_target = replace(desired_target, config="")
        measured = replace(measured, files=None)
    if not is_updater_satisfied(desired_target.updater, measured.updater):
        return "the component is still installed" if desired_target.is_removal else "the component is not installed"
    if desired_target.version not in ("", measured.version):
        return f"installed version is {measured.version or 'none'}, expected {desired_target.version}"
    if not measured.has_release(desired_target):
        return measured.damage or f"installed digest is {measured.digest}, expected {desired_target.installed_digest}"
    if not measured.matches(desired_target):
        file_difference = measured.files.describe_difference(desired_target.labels) if measured.files else ""
        return file_difference or "the desired configuration is not in effect"
    if not is_health_acceptable(measured, update):
        result = "failed" if measured.health == "failed" else f"reports {measured.health}"
        problem = f"health check {result}: {measured.reason or 'no reason given'}"
        if update.previously_exposed and measured.exposed_files == ():
            problem += f"; {update.previously_exposed[0]} is no longer world-readable, so check its group"
        return problem
    return ""


def is_health_acceptable(measured: Measurement, update: Update) -> bool:
    """Returns whether the component is healthy enough for an update or rollback to succeed.

    The component only has to be as healthy as before. A rollback accepts degraded health, because it has no
    alternative.
    """
    if measured.health == "degraded":
        return update.was_unhealthy or update.state is UpdateState.ROLLING_BACK
    return measured.health in ("", "ok")


def supersedes(target: Target, update: Update, measured: Measurement | None) -> bool:
    """Returns whether `target` is a new request to change the component that `update` is waiting for."""
    if target.is_empty or target == update.target.persistent:
        return False
    if target.group and update.target.group:
        # A new attempt may fix any member. Within one attempt, a rollback would fail the new target too.
        return target.attempt != update.target.attempt
    if target.is_same_change(update.target) and update.has_same_labels(target):
        return False
    return measured is None or not measured.matches(target)


def find_rollback_blocker(update: Update) -> str:
    """Returns why an applied update cannot be rolled back, or an empty string if it can."""
    if update.target.is_removal:
        return "a removal cannot be rolled back"
    if update.irreversible_reason:
        return f"cannot roll back from version {update.target.version}: {update.irreversible_reason}"
    only_configures = update.is_first_config and not update.target.version
    return "there is no previous version to roll back to" if update.previous.is_empty and not only_configures else ""


def find_downgrade_blocker(target: Target, record: ComponentRecord) -> str:
    """Returns an error message if updating to `target` would downgrade past an irreversible release, or "" otherwise.

    The controller performs the same check, but only against the last report, which may be missing or stale.
    """
    version_changes = [(update.previous.version, update.target.version) for update in record.updates]
    running_version = version_changes[0][0]
    return explain_irreversible(running_version, target.version, target.irreversible_versions, version_changes[1:])


def content_variables(verb: str, desired_target: Target, update: Update | None) -> dict[str, str]:
    """Returns the environment variables that give an updater the expected digest and forbid or allow downloads."""
    digest, is_required = desired_target.installed_digest, desired_target.requires_content
    if update is not None:
        digest = update.previous_digest if verb == "rollback" else digest
        is_required = is_required or update.target.requires_content
    return {"SOUVERIX_DIGEST": digest, "SOUVERIX_CONTENT_REQUIRED": "yes" if is_required else ""}
