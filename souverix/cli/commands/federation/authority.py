"""Commands that show and transfer a domain's authority, change its autonomy and sync mode, and retire it."""

import sys
import time
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.controller_settings import (
    WAITING,
    autonomy_and_sync_options,
    check_sync_options,
    format_autonomy,
    format_sync_strategy,
    is_waiting,
)
from souverix.cli.commands.federation.domains import DOMAINS, fetch_domains, print_waiting_note
from souverix.cli.commands.federation.secrets import warn_about_exposed_secrets
from souverix.cli.confirmation import dry_run
from souverix.cli.output.table import Minor
from souverix.cli.output.times import duration_seconds
from souverix.cli.requests import apply_options, send
from souverix.cli.results import Columns, present_rows, present_write, show_table
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput, WaitedTooLong
from souverix.formatting import format_duration
from souverix.settings.options import option
from souverix.v1 import domain_pb2

POLL_INTERVAL_S = 0.5


def _format_state(domain: domain_pb2.Domain) -> str:
    record = domain.authority.record
    state = WAITING if is_waiting(domain) else "stable"
    if record.next_master:
        state = f"being transferred to {record.next_master}"
    return f"{state}, forced" if record.forced else state


COLUMNS: Columns = {
    "DOMAIN": "id",
    Minor("LEVEL"): "authority.record.level",
    "MASTER-OF-RECORD": "authority.record.master_of_record",
    Minor("TERM"): "authority.term_path",
    "CONTROLLER": "authority.record.controller",
    "AUTONOMY": lambda domain: format_autonomy(domain.authority.record),
    "SYNC": lambda domain: format_sync_strategy(domain.authority.record.sync),
    "STATE": _format_state,
}
CLAIM_COLUMNS = {"CONTROLLER": "controller", "CLAIM": "status", "TERM": "term_path", "SINCE": "time"}


@verbs.get.command("authority", short_help="Show which controller is the master-of-record of a domain.")
@click.argument("target", metavar="[DOMAIN]", default="")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(has_node_filter=True)
def get_authority(session: Session, target: str, domain: str | None, node_filter: str | None, **as_of: Any) -> None:
    """Show the authority record of a domain, or of all known domains if DOMAIN is omitted.

    For a single domain, the output also lists other controllers that may consider themselves master-of-record:
    controllers with conflicting claims, the target of a pending transfer, and former masters-of-record that have not
    been heard from since they were replaced. With a node filter, the output lists the domains in DOMAIN's subtree that
    contain a matching node.

    \b
    souverixctl get authority edge-zone-a1
    souverixctl get authority edge-zone-a1 --as-of 2h
    """
    domain = projections.resolve_target(target, domain)
    if node_filter or not domain:
        root_domain = domain.removeprefix("domains/")
        domain_list = fetch_domains(session, root_domain, node_filter=node_filter, **as_of)
        present_rows(session, domain_list, COLUMNS, domain_list.domains, "no domains")
        return
    name = options.full_name("domains/*", domain)
    reply, domain_resource = DOMAINS.fetch(session, name, **as_of)
    present_rows(session, reply, COLUMNS, [domain_resource])
    print_waiting_note(session, domain_resource)
    if session.output.is_table and len(domain_resource.authority.claims) > 1:
        session.output.line()
        show_table(session, CLAIM_COLUMNS, domain_resource.authority.claims)


@verbs.set_.command("authority", short_help="Change a domain's autonomy or sync mode.")
@click.argument("domain", metavar="DOMAIN")
@autonomy_and_sync_options
@option("--reason TEXT", "Reason for the change.")
@options.change_options
def set_authority(session: Session, domain: str, **option_values: Any) -> None:
    """Change the autonomy or sync mode of a domain's controller.

    Only the parent domain's master-of-record can commit this change. The controller applies it on receipt, without a
    restart.

    \b
    souverixctl set authority edge-zone-a1 --autonomy isolated,policies
    souverixctl set authority edge-zone-a1 --sync periodic --sync-frequency 15m
    """
    check_sync_options(option_values)
    if not option_values["sync__mode"] and option_values["autonomy"] is None:
        raise BadInput(
            "no changes specified", "use --autonomy to change the autonomy, or --sync to change the sync mode"
        )
    request = domain_pb2.ChangeAuthorityRequest(domain=domain, autonomy=option_values.pop("autonomy"))
    reply = send(session, request, option_values)
    record = reply.domain.authority.record
    outcome = f"{domain}: autonomy {format_autonomy(record)}; sync {format_sync_strategy(record.sync)}"
    present_write(session, reply, outcome, reply.domain.authority.etag)


@click.command("retire", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--reason TEXT", "Reason for retiring the domain. Shown to the site if it reconnects.", required=True)
@option("--subtree", "Also retire all subdomains.", "include_subtree")
@option(
    "--force",
    "Retire the domain even if its controller is connected or it contains nodes managed by another controller.",
)
@option("-y --yes", "Skip the confirmation prompt. Required if stdin is not a terminal.")
@options.change_options
def retire(session: Session, domain: str, **option_values: Any) -> None:
    """Permanently retire a domain, including its nodes and resources. This cannot be undone.

    A retired domain is excluded from all totals, its controller and certificates are rejected, and its ID cannot be
    reused. Its history remains readable. Only the parent domain's master-of-record can commit this change.

    \b
    souverixctl federation retire edge-zone-a1 --reason "site closed"
    """
    request = domain_pb2.RetireDomainRequest(name=options.full_name("domains/*", domain))
    apply_options(request, option_values)
    warn_about_exposed_secrets(session, options.short_name(request.name))
    if not (option_values["yes"] or option_values["validate_only"]):
        dry_run(session, request)
        _confirm_retirement(request.name)
    present_write(session, session.connection.call(request), f"{domain}: retired")


def _confirm_retirement(name: str) -> None:
    """Prompts for confirmation. Raises `click.Abort` if the user declines, or `BadInput` without a terminal."""
    if not sys.stdin.isatty():
        raise BadInput(
            f"retiring {name} cannot be undone and requires confirmation, but stdin is not a "
            "terminal; nothing was changed",
            "add --yes to confirm",
        )
    question = (
        f"This permanently retires {name} and its nodes. Data that the site has not sent yet will never "
        "be synced. Continue?"
    )
    click.confirm(question, abort=True, err=True)


@click.command("transfer-authority", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--to CONTROLLER", "The new master-of-record.", "to_controller", required=True)
@option("--force", "Do not wait for the current master-of-record to hand over authority for the domain.")
@option("--reason TEXT", "Reason for the transfer. Required with --force.")
@option("--wait", "Wait until the transfer is complete.")
@options.wait_timeout_option("5m")
@options.change_options
def transfer(session: Session, domain: str, **option_values: Any) -> None:
    """Make another controller the master-of-record of a domain.

    Run this command against the parent domain's master-of-record. A planned transfer waits for the current
    master-of-record to release the domain, while a forced transfer takes effect immediately. After a forced transfer,
    any further writes by the old master-of-record are retained, but writes from the new term take precedence.

    \b
    souverixctl federation transfer-authority edge-zone-a1 --to region-a-control --wait --wait-timeout 1m
    souverixctl federation transfer-authority edge-zone-a1 --to region-a-control --force --reason "site lost"
    """
    if option_values["force"] and not option_values["reason"]:
        raise BadInput("--force requires --reason")
    reply = send(session, domain_pb2.TransferAuthorityRequest(domain=domain), option_values)
    record = reply.domain.authority.record
    if option_values["wait"] and record.next_master and not option_values["validate_only"]:
        with session.output.busy(f"waiting for {record.master_of_record} to release {domain}"):
            reply.domain.CopyFrom(_wait_for_transfer(session, domain, duration_seconds(option_values["wait_timeout"])))
        record = reply.domain.authority.record
    term = ".".join(map(str, reply.domain.authority.term_path))
    outcome = f"{domain}: master-of-record is {record.master_of_record}, term {term}"
    if record.next_master:
        outcome = f"{domain}: {record.master_of_record} was asked to release the domain to {record.next_master}"
    present_write(session, reply, outcome, reply.domain.authority.etag)


def _wait_for_transfer(session: Session, domain: str, timeout_s: float) -> domain_pb2.Domain:
    """Waits until no transfer is in progress, and returns the domain. Raises WaitedTooLong."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        _, current_domain = DOMAINS.fetch(session, f"domains/{domain}")
        record = current_domain.authority.record
        if not record.next_master:
            transferred_domain: domain_pb2.Domain = current_domain
            return transferred_domain
        if time.monotonic() >= deadline_s:
            raise WaitedTooLong(
                f"timed out after {format_duration(timeout_s)} waiting for {record.master_of_record} "
                f"to release {domain}",
                f"the transfer is still pending; check it with `souverixctl get authority {domain}`, "
                "or use --force to complete it immediately",
            )
        time.sleep(POLL_INTERVAL_S)
