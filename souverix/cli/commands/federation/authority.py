"""Authority: shows and transfers the master-of-record of a domain, changes its autonomy and sync, and retires it."""

from __future__ import annotations

import sys
import time
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.commands.federation.domains import DOMAINS, fetch_domains
from souverix.cli.commands.federation.secrets import warn_of_secrets
from souverix.cli.confirmation import dry_run
from souverix.cli.output.table import Minor
from souverix.cli.output.times import parse_duration, seconds_of
from souverix.cli.requests import fill, send
from souverix.cli.results import Columns, present_rows, present_write, show_table
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput, WaitedTooLong
from souverix.formatting import enum_field_name, format_duration
from souverix.settings.options import combined, option
from souverix.v1 import authority_pb2, domain_pb2

POLL_INTERVAL_S = 0.5


#: The flags of `Autonomy`, by their words.
FLAGS = {
    "isolated": "can_operate_isolated",
    "policies": "can_modify_policies",
    "versions": "can_deploy_versions",
}


def autonomy(record: authority_pb2.AuthorityRecord) -> str:
    """Lists what the domain's controller may decide while it is cut off."""
    granted = [word for word, field in FLAGS.items() if getattr(record.autonomy, field)]
    return ", ".join(granted) or "none"


def read_autonomy(text: str) -> authority_pb2.Autonomy:
    """Parses "full", "none", or some flags such as "isolated,policies". Raises BadInput."""
    words = {"full": list(FLAGS), "none": []}.get(text, text.split(","))
    if unknown := [word for word in words if word not in FLAGS]:
        raise BadInput(
            f"{unknown[0]!r} is no flag of autonomy",
            f"name full, none, or some of {','.join(FLAGS)}",
        )
    return authority_pb2.Autonomy(**{FLAGS[word]: True for word in words})


def sync_strategy(sync: authority_pb2.SyncStrategy) -> str:
    """Formats how a controller syncs: "periodic 15m"."""
    mode = (enum_field_name(sync, "mode") or "CONTINUOUS").lower()
    interval = (
        f" {format_duration(seconds_of(sync.frequency))}" if sync.HasField("frequency") else ""
    )
    return mode + interval


def _state(domain: domain_pb2.Domain) -> str:
    record = domain.authority.record
    state = f"being transferred to {record.next_master}" if record.next_master else "settled"
    return f"{state}, forced" if record.forced else state


COLUMNS: Columns = {
    "DOMAIN": "id",
    Minor("LEVEL"): "authority.record.level",
    "MASTER-OF-RECORD": "authority.record.master_of_record",
    Minor("TERM"): "authority.term_path",
    "CONTROLLER": "authority.record.controller",
    "AUTONOMY": lambda domain: autonomy(domain.authority.record),
    "SYNC": lambda domain: sync_strategy(domain.authority.record.sync),
    "STATE": _state,
}
CLAIMS = {"CONTROLLER": "controller", "CLAIM": "status", "TERM": "term_path", "SINCE": "time"}


@verbs.get.command(
    "authority", short_help="Show which controller is the master-of-record of a domain."
)
@click.argument("target", metavar="[DOMAIN]", default="")
@projections.domain_option
@projections.node_options()
@projections.window_options()
@listing.options(of_nodes=True)
def get_authority(
    session: Session, target: str, domain: str | None, node_filter: str | None, **as_of: Any
) -> None:
    """Show the authority record of a domain; without DOMAIN, those of all known domains.

    For one domain, it also lists every other controller that is, or may consider itself, the master-of-record:
    rivals, the next master-of-record, and former masters-of-record that have not been heard from since. With a filter
    of nodes, it lists the domains, from DOMAIN down, that contain such a node.

    \b
    souverixctl get authority edge-zone-a1
    souverixctl get authority edge-zone-a1 --as-of 2h
    """
    domain = projections.one_target(target, domain)
    if node_filter or not domain:
        top = domain.removeprefix("domains/")
        listed = fetch_domains(session, top, node_filter=node_filter, **as_of)
        present_rows(session, listed, COLUMNS, listed.domains, "no domains")
        return
    name = options.full_name("domains/*", domain)
    reply, domain_resource = DOMAINS.fetch(session, name, **as_of)
    present_rows(session, reply, COLUMNS, [domain_resource])
    if session.output.is_table and len(domain_resource.authority.claims) > 1:
        session.output.line()
        show_table(session, CLAIMS, domain_resource.authority.claims)


autonomy_and_sync_options = combined(
    option(
        "--autonomy FLAGS",
        "What its controller may decide while it cannot reach its parent: full, none, or some of isolated (nodes and"
        " domains), policies and versions, with commas. Replaces all flags.",
        type=read_autonomy,
    ),
    option(
        "--sync",
        "When its controller connects to its parent. Replaces the whole strategy.",
        "sync__mode",
        type=options.EnumChoice(authority_pb2.SyncMode),
    ),
    option(
        "--sync-frequency DURATION",
        "With --sync: the interval of periodic sessions, or how often another kind of sync is expected.",
        "sync__frequency",
        type=parse_duration,
    ),
    option(
        "--sync-batch-size EVENTS",
        "With --sync: the most events under one signature. Default: 2000.",
        "sync__batch_size",
        type=click.IntRange(1, 2**32 - 1),
    ),
)


@verbs.set_.command("authority", short_help="Change the autonomy of a domain, or how it syncs.")
@click.argument("domain", metavar="DOMAIN")
@autonomy_and_sync_options
@option("--reason TEXT", "The reason.")
@options.change_options
def set_authority(session: Session, domain: str, **given: Any) -> None:
    """Change the autonomy of a domain's controller, or how it syncs. The master-of-record of the parent domain decides.

    The controller follows as soon as it has received the change, without a restart.

    \b
    souverixctl set authority edge-zone-a1 --autonomy isolated,policies
    souverixctl set authority edge-zone-a1 --sync periodic --sync-frequency 15m
    """
    has_details = given["sync__frequency"] is not None or given["sync__batch_size"]
    if not given["sync__mode"] and (has_details or given["autonomy"] is None):
        raise BadInput(
            "--sync is missing" if has_details else "nothing is to be changed",
            "give --autonomy, or --sync with its details",
        )
    request = domain_pb2.ChangeAuthorityRequest(domain=domain, autonomy=given.pop("autonomy"))
    reply = send(session, request, given)
    record = reply.domain.authority.record
    done = f"{domain}: autonomy {autonomy(record)}; sync {sync_strategy(record.sync)}"
    present_write(session, reply, done, reply.domain.authority.etag)


@click.command("retire", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--reason TEXT", "The reason. The site is told it, if it comes back.", required=True)
@option("--subtree", "Retire the domains below it, too.", "include_subtree")
@option(
    "--force", "Retire it although its controller is linked, or it has nodes of another controller."
)
@option("-y --yes", "Do not ask. Without a terminal, this is required.")
@options.change_options
def retire(session: Session, domain: str, **given: Any) -> None:
    """Close a domain for good, with its nodes and all that it declares. This cannot be undone.

    It then counts nowhere, its controller and its certificates are refused, and its id is never used again. Its history
    stays readable. The master-of-record of the parent domain decides.

    \b
    souverixctl federation retire edge-zone-a1 --reason "site closed"
    """
    request = domain_pb2.RetireDomainRequest(name=options.full_name("domains/*", domain))
    fill(request, given)
    warn_of_secrets(session, options.short_name(request.name))
    if not (given["yes"] or given["validate_only"]):
        dry_run(session, request)
        _confirm_retirement(request.name)
    present_write(session, session.connection.call(request), f"{domain}: retired")


def _confirm_retirement(name: str) -> None:
    """Raises `click.Abort` if the answer is no, and `BadInput` if there is no terminal to ask on."""
    if not sys.stdin.isatty():
        raise BadInput(
            f"retiring {name} cannot be undone, and there is no terminal to ask on; nothing was changed",
            "add --yes to confirm it",
        )
    question = f"This retires {name} for good, with its nodes. What it has not sent yet stays there. Continue?"
    click.confirm(question, abort=True, err=True)


@click.command("transfer-authority", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--to CONTROLLER", "The new master-of-record.", "to_controller", required=True)
@option("--force", "Do not wait until the present master-of-record releases the domain.")
@option("--reason TEXT", "The reason. Required with --force.")
@option("--wait", "Wait until the transfer is complete.")
@options.wait_timeout_option("5m")
@options.change_options
def transfer(session: Session, domain: str, **given: Any) -> None:
    """Transfer the authority over a domain. Ask the master-of-record of the parent domain; only this one may do it.

    A planned transfer waits until the present master-of-record releases the domain. A forced transfer does not. Later
    writes of the old master-of-record are then kept, but they lose to writes of the new term.

    \b
    souverixctl federation transfer-authority edge-zone-a1 --to region-a-control --wait --wait-timeout 1m
    souverixctl federation transfer-authority edge-zone-a1 --to region-a-control --force --reason "site lost"
    """
    if given["force"] and not given["reason"]:
        raise BadInput("--force needs a reason", 'give one, such as --reason "site lost"')
    reply = send(session, domain_pb2.TransferAuthorityRequest(domain=domain), given)
    record = reply.domain.authority.record
    if given["wait"] and record.next_master and not given["validate_only"]:
        with session.output.busy(f"waiting for {record.master_of_record} to release {domain}"):
            reply.domain.CopyFrom(
                _wait_for_transfer(session, domain, seconds_of(given["wait_timeout"]))
            )
        record = reply.domain.authority.record
    done = f"{domain}: master-of-record is {record.master_of_record}, term {record.term}"
    if record.next_master:
        done = f"{domain}: {record.master_of_record} was asked to release the domain to {record.next_master}"
    present_write(session, reply, done, reply.domain.authority.etag)


def _wait_for_transfer(session: Session, domain: str, timeout_s: float) -> domain_pb2.Domain:
    """Waits until no transfer is in progress, and returns the domain. Raises WaitedTooLong."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        _, current = DOMAINS.fetch(session, f"domains/{domain}")
        record = current.authority.record
        if not record.next_master:
            settled: domain_pb2.Domain = current
            return settled
        if time.monotonic() >= deadline_s:
            raise WaitedTooLong(
                f"{record.master_of_record} has not released {domain} after {format_duration(timeout_s)}",
                f"the transfer continues; see: souverixctl get authority {domain}; --force does not wait",
            )
        time.sleep(POLL_INTERVAL_S)
