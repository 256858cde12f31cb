"""Compares what was measured with what an update wants, on the way forward and on the way back."""

from __future__ import annotations

from dataclasses import replace

from souverix.node.updates.records import Measured, Record, Target, Update
from souverix.node.updates.states import State


def new_update(target: Target, record: Record, now_us: int) -> Update:
    """Returns the update from what was measured to a target."""
    measured = record.measured or Measured()
    installed = (
        update.target
        for update in record.history
        if update.state is State.SUCCEEDED
        and update.target.version == measured.version
        and measured.digest in ("", update.target.installed_digest)
    )
    source = next(installed, Target())
    previous = Target(
        version=measured.version,
        payload=source.payload,
        release=source.release,
        config=measured.config,
    )
    return Update(
        target=target,
        previous=previous,
        previous_digest=measured.digest,
        reinstalls=measured.version == target.version and measured.needs_content(target),
        start_us=now_us,
        change_us=now_us,
    )


def difference(measured: Measured, update: Update) -> str:
    """Says in which way a component is not as the state of its update wants it; empty if it is."""
    desired = update.target
    if update.state is State.ROLLING_BACK:
        # What was there before can have been damaged already, and its content need not be known.
        desired = replace(update.previous, payload=update.previous_digest, release=None)
        measured = replace(measured, damage="")
    if desired.version not in ("", measured.version):
        return f"version {measured.version or 'none'} is there, not {desired.version}"
    if not measured.has_release(desired):
        return measured.damage or f"{measured.digest} is there, not {desired.installed_digest}"
    if not measured.fits(desired):
        return "it does not use the configuration"
    # For the same reason, it can have been degraded, and there is nothing better to go back to.
    healthy = ("", "ok", "degraded") if update.state is State.ROLLING_BACK else ("", "ok")
    if measured.health not in healthy:
        return f"it is {measured.health}: {measured.reason or 'no reason given'}"
    return ""


def content_variables(verb: str, desired: Target, update: Update | None) -> dict[str, str]:
    """Returns the variables that tell an updater which content is wanted, and whether it may fetch any."""
    digest, is_required = desired.installed_digest, desired.requires_content
    if update is not None:
        digest = update.previous_digest if verb == "rollback" else digest
        is_required = is_required or update.target.requires_content
    return {"SOUVERIX_DIGEST": digest, "SOUVERIX_CONTENT_REQUIRED": "yes" if is_required else ""}
