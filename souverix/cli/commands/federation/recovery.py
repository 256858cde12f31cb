"""`souverixctl federation confirm-membership`, which ends recovery mode after a restore."""

import sys
from typing import Any

import click

from souverix.cli import options
from souverix.cli.commands.federation.secrets import warn_about_exposed_secrets
from souverix.cli.confirmation import dry_run
from souverix.cli.output.times import format_time
from souverix.cli.requests import apply_options
from souverix.cli.results import Columns, build_field_columns, present_write, show_table
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import backup_pb2, controller_pb2

MEMBER_COLUMNS: Columns = {
    **build_field_columns("controller", "domain", "parent", "state", "events_since_restore"),
    "GRANT": lambda member: "presented" if member.grant_presented else "",
    "ACTION": lambda member: "exclude" if member.excluded else "admit" if member.admitted else "",
}


@click.command("confirm-membership", cls=Verb)
@option(
    "--admit CONTROLLER",
    "Admit a child controller that joined after the backup was taken. The child must have presented "
    "its membership grant. Repeatable.",
    multiple=True,
)
@option(
    "--exclude CONTROLLER",
    "Retire the specified controller's domain and its subtree. This cannot be undone. Repeatable.",
    multiple=True,
)
@option("--void-writes", "Invalidate all events that the excluded controllers have sent since the restore.")
@option("--replace-key", "Rotate the domain's secret encryption key. Implied by --exclude.")
@option("--reason TEXT", "Reason to record in the audit log. Required unless --dry-run is set.")
@option("-y --yes", "Skip the confirmation prompt. Required if stdin is not a terminal.")
@options.change_options
def confirm_membership(session: Session, **option_values: Any) -> None:
    """Confirm a restored controller's downstream members and exit recovery mode.

    Every controller that stays TRUSTED receives the secret encryption keys, including keys created after the backup.
    Preview the members with --dry-run first, and compare them with your own records.

    After a restore, pass --restore-proof with the output of `souverix-controller restore --print-proof`.

    \b
    souverixctl federation confirm-membership --dry-run
    souverixctl federation confirm-membership --exclude zone-2-control --void-writes --reason "stolen on Monday"
    """
    request = controller_pb2.ConfirmMembershipRequest()
    apply_options(request, option_values)
    if not (request.reason or request.validate_only):
        raise BadInput("a reason is required to confirm membership", "add --reason, or preview with --dry-run")
    reply = dry_run(session, request)
    if session.output.is_table:
        _show_preview(session, reply)
    if reply.unsynced_children:
        session.output.warn(
            "these children have not completed a sync since the restore: "
            f"{', '.join(reply.unsynced_children)}. Syncing recovers retirements and revocations that "
            "are missing from the backup; wait for the children that you trust, unless you have "
            "already exchanged bundles with them"
        )
    if reply.deferred_revocations:
        session.output.warn(
            f"confirming completes the revocation of {', '.join(reply.deferred_revocations)}, and "
            "invalidates the events that have not been recovered; if this controller has a parent, let "
            "it sync first"
        )
    if reply.lost_exclusion_count:
        session.output.warn(
            f"the event log is missing {format_count(reply.lost_exclusion_count, 'exclusion')} made after "
            "the backup, so a retired or revoked controller may be listed as TRUSTED; wait for more "
            "children to sync, or exclude that controller again"
        )
    for controller in request.exclude:
        warn_about_exposed_secrets(session, controller)
    if not request.validate_only:
        if not option_values["yes"]:
            _prompt_for_confirmation()
            request.etag = reply.etag
        reply = session.connection.call(request)
    outcome = "membership confirmed" + ("; recovery mode ended" if reply.recovery_mode else "")
    present_write(session, reply, outcome)


def _show_preview(session: Session, preview: controller_pb2.ConfirmMembershipResponse) -> None:
    parts = ["in recovery mode" if preview.recovery_mode else "not in recovery mode"]
    if preview.HasField("restore_time"):
        parts.append(f"restore detected at {format_time(preview.restore_time)}")
    session.output.line(*parts, f"etag {preview.etag}")
    show_table(session, MEMBER_COLUMNS, preview.members, "no downstream controllers")
    for loss in preview.losses:
        if loss.kind == backup_pb2.LOSS_KIND_REVOKED_USER_WRITES:
            session.output.line(f"review: {loss.message}")
        else:
            session.output.line(f"not recovered: {loss.resource}: {loss.message}")
        session.output.line(f"  next: {loss.fix}")
    if preview.omitted_loss_count:
        session.output.line(f"not recovered: {preview.omitted_loss_count} more")


def _prompt_for_confirmation() -> None:
    """Prompts for confirmation. Raises `click.Abort` if the user declines, or `BadInput` without a terminal."""
    if not sys.stdin.isatty():
        raise BadInput(
            "this operation cannot be undone and requires confirmation, but stdin is not a terminal; "
            "nothing was changed",
            "add --yes to confirm",
        )
    question = "Every trusted controller that is not excluded will receive the secret encryption keys. Continue?"
    click.confirm(question, abort=True, err=True)
