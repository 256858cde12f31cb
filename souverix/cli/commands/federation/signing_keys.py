"""Commands that register and revoke controllers, manage signing keys, and accept or discard unapplied events."""

from pathlib import Path
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.bundles import parse_public_key
from souverix.cli.commands.federation.controller_settings import autonomy_and_sync_options
from souverix.cli.commands.federation.peers import group
from souverix.cli.commands.federation.secrets import warn_about_exposed_disk
from souverix.cli.listing import send_list
from souverix.cli.output.times import time_ago
from souverix.cli.requests import send
from souverix.cli.results import Columns, build_field_columns, present, present_write
from souverix.cli.session import Session
from souverix.client.client import create_renewer
from souverix.formats.bundle.root_chain import MAX_GENESIS_BYTES
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import MAX_CHAIN_LENGTH, MAX_PEM_BYTES, parse_pem, to_der
from souverix.v1 import controller_pb2, domain_pb2, signing_key_pb2

BATCH_COLUMNS: Columns = {
    "NAME": "name",
    "EVENTS": lambda batch: f"{batch.first_sequence}-{batch.last_sequence}",
    **build_field_columns("state", "reason"),
    "SIZE": "size_bytes",
    "PEER": "peer",
    "AGE": "receive_time",
}


@group.command("register-child")
@click.argument("domain_id", metavar="DOMAIN")
@option(
    "--public-key KEY",
    "The child's public signing key, as printed by `souverix-controller keygen`.",
    type=parse_public_key,
    required=True,
)
@option(
    "--ca-cert FILE",
    "The child's CA certificate (ca.pem). Without it, the child cannot connect over TLS.",
    type=options.FILE,
)
@option("--parent DOMAIN", "The parent domain. Default: this controller's domain.", "spec__parent")
@option("--controller ID", "ID of the child controller. Default: DOMAIN-control.")
@option(
    "--level",
    "Authority level: regional for a region, or autonomous for an air-gapped zone. Default: the declared level "
    "if the domain exists, and otherwise local.",
    type=click.Choice(["regional", "local", "autonomous"]),
)
@option(
    "--kind",
    "Domain kind. Default: derived from --level.",
    "spec__kind",
    type=options.EnumChoice(domain_pb2.DomainKind),
)
@option("--master-of-record CONTROLLER", "The domain's master-of-record. Default: the child.")
@option(
    "--feature-level N",
    "The child's feature level, such as 2 for release 0.2.0. Default: unknown until the child syncs, so that "
    "concurrent edits do not merge until then.",
    type=click.IntRange(1, 1000),
)
@option("--replace", "Revoke the registered child's keys and CA, and trust these instead. Requires --reason.")
@autonomy_and_sync_options
@options.reason_option
@options.write_options
def register_child(session: Session, ca_cert: Path | None, **option_values: Any) -> None:
    """Register a child controller from its public key. Use this where `join` cannot run, such as with an offline CA.

    The command is safe to repeat: only --replace changes the keys and CA of a registered child. To change its
    settings, use `set authority`, `set domain` and `federation transfer-authority`.

    \b
    souverixctl federation register-child region-a --level regional --public-key 3b6a... --ca-cert region-a/ca.pem
    """
    request = domain_pb2.RegisterChildRequest(autonomy=option_values.pop("autonomy"))
    if ca_cert is not None:
        request.ca_certificate = to_der(parse_pem(read_bounded(ca_cert, MAX_PEM_BYTES), MAX_CHAIN_LENGTH + 1)[0])
    reply = send(session, request, option_values)
    action = "replaced" if request.replace else "registered"
    outcome = action if reply.receipt.positions else "unchanged"
    present_write(session, reply, f"{request.domain_id}: {outcome}")


@group.command("change-key")
@click.argument("controller", metavar="[CONTROLLER]", required=False)
@option("--grant KEY", "Grant this public key, which CONTROLLER has printed.", "public_key", type=parse_public_key)
@option(
    "--genesis FILE", "For the root controller, the record in which the offline root key grants KEY.", type=options.FILE
)
@options.reason_option
@options.write_options
def change_key(session: Session, genesis: Path | None, **option_values: Any) -> None:
    """Change a controller's signing key, in two steps. If the key was stolen, use revoke-controller instead.

    First run the command without arguments at the controller, which prints its next public key. Then grant that key as
    an administrator of the parent domain. The old key signs until the grant arrives, by sync or in a bundle.

    \b
    souverixctl --context edge-zone-a1 federation change-key
    souverixctl --context region-a federation change-key edge-zone-a1-control --grant 3b6a...
    """
    controller, public_key = option_values["controller"], option_values["public_key"]
    if not (controller or public_key or genesis):
        _prepare_key(session, validate_only=option_values["validate_only"])
        return
    if not (controller and public_key):
        raise click.UsageError("to grant a key, specify both CONTROLLER and --grant")
    request = signing_key_pb2.GrantSigningKeyRequest(
        genesis=read_bounded(genesis, MAX_GENESIS_BYTES) if genesis else b""
    )
    reply = send(session, request, option_values)
    present_write(session, reply, f"{controller}: key {reply.key_id} granted")


def _prepare_key(session: Session, *, validate_only: bool) -> None:
    """Prints the public key that the controller wants to have granted."""
    reply = send(session, signing_key_pb2.PrepareSigningKeyRequest(), {"validate_only": validate_only})

    def show() -> None:
        status = f"{reply.controller} has key {reply.old_key_id}"
        if reply.public_key:
            session.output.line(reply.public_key.hex())
            status += f"; key {reply.key_id} is waiting for its grant"
        session.output.note(status)

    present(session, reply, show)


@group.command("revoke-controller")
@click.argument("controller", metavar="CONTROLLER")
@options.required_reason_option
@option(
    "--void-since TIME",
    "Invalidate events received at or after this time, given as a timestamp or a relative duration "
    "such as 6h, within the history retention period. Default: events that are already applied stay valid.",
    type=time_ago,
)
@options.write_options
def revoke_controller(session: Session, controller: str, **option_values: Any) -> None:
    """Revoke a downstream controller's signing keys and event streams.

    All controllers treat its subsequent events as invalid. The revoked controller must be replaced on a clean
    host. Only the master-of-record of its parent domain can revoke it.

    \b
    souverixctl federation revoke-controller edge-zone-a1-control --reason "host taken over" --void-since 6h
    """
    request = signing_key_pb2.RevokeControllerRequest(controller=controller)
    warn_about_exposed_disk(session, controller)
    reply = send(session, request, option_values)
    outcome = f"{controller}: revoked, {format_count(reply.voided_event_count, 'event')} invalidated"
    if reply.voided_event_count:
        outcome += " (including any audit entries, which attention items do not count)"
    if reply.recovering and request.HasField("void_since"):
        session.output.warn(
            "the revoking controller is still recovering from a restore. --void-since also invalidates "
            f"the older events of {controller} that it has not recovered from its parent, even if they "
            "are durable upstream, and the count omits them; review them with `souverixctl get "
            "attention --kind events-dropped` after the next sync"
        )
    elif reply.recovering:
        outcome = (
            f"{controller}: locked out; its streams end when the restored controller has caught up "
            "with its parent, or its membership is confirmed"
        )
    if option_values["validate_only"]:
        session.output.note(f"dry run result: {outcome}")
    present_write(session, reply, outcome)
    for description in reply.surviving_writes.descriptions:
        session.output.warn(f"not invalidated, because another controller signed it: {description}")
    if reply.surviving_writes.incomplete:
        session.output.warn(
            f"other controllers may have signed more writes for {controller}; see `souverixctl get audit "
            f"--via {controller}` and `souverixctl get attention --kind void-writes-copied`"
        )
    if not option_values["validate_only"]:
        _refresh_pins(session)


def _refresh_pins(session: Session) -> None:
    """Makes this client reject a revoked host if possible, and says which clients still trust the host."""
    if create_renewer(session.context).refresh_pins():
        session.output.warn(
            "this client's CA pins were updated, but other clients trust the revoked host until their "
            "next hourly check; ask their users to run: souverixctl auth renew"
        )
    else:
        session.output.warn(
            "clients, including this one, may trust the revoked host until their next hourly check; "
            "to check now, run: souverixctl auth renew"
        )


@verbs.get.command("unapplied-batches")
@options.scope_options
@listing.options(controller_pb2.ListUnappliedBatchesRequest)
def list_unapplied(session: Session, **option_values: Any) -> None:
    """List received event batches that have not been applied.

    Each batch is shown with the reason why it is pending, quarantined, rejected or invalidated.

    \b
    souverixctl get unapplied-batches --domain edge-zone-a1
    """
    request = controller_pb2.ListUnappliedBatchesRequest()
    send_list(session, request, option_values, BATCH_COLUMNS, "all received events have been applied")


@group.command("accept-batch")
@click.argument("name", metavar="NAME")
@options.required_reason_option
@options.write_options
def accept_batch(session: Session, **option_values: Any) -> None:
    """Accept an event batch that was not applied because its signing key was invalid.

    The events then take effect on all controllers.

    \b
    souverixctl federation accept-batch unapplied/edge-zone-a1/edge-zone-a1-control/1/state/7/9f2c... --reason checked
    """
    _send_batch_decision(session, "ACCEPT", option_values)


@group.command("discard-batch")
@click.argument("name", metavar="NAME")
@options.required_reason_option
@options.write_options
def discard_batch(session: Session, **option_values: Any) -> None:
    """Permanently discard an unapplied event batch. Later events in the same stream can still be applied.

    \b
    souverixctl federation discard-batch unapplied/edge-zone-a1/edge-zone-a1-control/1/state/7/9f2c... --reason forged
    """
    _send_batch_decision(session, "DISCARD", option_values)


def _send_batch_decision(session: Session, decision: str, option_values: dict[str, Any]) -> None:
    """Asks the controller to accept or discard an unapplied event batch, and prints the result."""
    request = controller_pb2.DecideUnappliedBatchRequest(decision=f"BATCH_DECISION_{decision}")
    reply = send(session, request, option_values)
    present_write(session, reply, f"{option_values['name']} {decision.lower()}ed")
