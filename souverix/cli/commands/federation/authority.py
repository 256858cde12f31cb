"""Authority: shows the master-of-record of a domain, and transfers this role."""

from __future__ import annotations

import time
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation.domains import DOMAINS, fetch_domains
from souverix.cli.output.table import Minor
from souverix.cli.output.times import seconds_of
from souverix.cli.requests import send
from souverix.cli.results import Columns, present_rows, present_write, show_table
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput, WaitedTooLong
from souverix.formatting import enum_field_name, format_duration
from souverix.settings.options import option
from souverix.v1 import authority_pb2, domain_pb2

POLL_INTERVAL_S = 0.5


def autonomy(record: authority_pb2.AuthorityRecord) -> str:
    """Lists what the domain's controller may do without the master-of-record."""
    granted = [
        word
        for field, word in (
            ("can_operate_isolated", "isolated"),
            ("can_modify_policies", "policies"),
            ("can_deploy_versions", "versions"),
        )
        if getattr(record.autonomy, field)
    ]
    return ", ".join(granted) or "none"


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
    "MASTER": "authority.record.master_of_record",
    Minor("TERM"): "authority.term_path",
    "CONTROLLER": "authority.record.controller",
    "AUTONOMY": lambda domain: autonomy(domain.authority.record),
    "SYNC": lambda domain: sync_strategy(domain.authority.record.sync),
    "STATE": _state,
}
CLAIMS = {"CONTROLLER": "controller", "CLAIM": "standing", "TERM": "term_path", "SINCE": "time"}


@verbs.get.command(
    "authority", short_help="Show which controller is the master-of-record of a domain."
)
@click.argument("domain", metavar="[DOMAIN]", default="")
@options.as_of_option
@listing.options()
def get_authority(session: Session, domain: str, **as_of: Any) -> None:
    """Show the authority record of a domain; without DOMAIN, those of all known domains.

    For one domain, it also lists every other controller that is, or may consider itself, the master-of-record:
    rivals, the next master, and former masters that have not been heard from since.

    \b
    souverixctl get authority edge-zone-a1
    souverixctl get authority edge-zone-a1 --as-of 2h
    """
    if not domain:
        if as_of["as_of_time"]:
            raise BadInput("--as-of needs a domain", "name the domain")
        listed = fetch_domains(session)
        present_rows(session, listed, COLUMNS, listed.domains, "no domains")
        return
    name = options.full_name("domains/*", domain)
    reply, domain_resource = DOMAINS.fetch(session, name, **as_of)
    present_rows(session, reply, COLUMNS, [domain_resource])
    if session.output.is_table and len(domain_resource.authority.claims) > 1:
        session.output.line()
        show_table(session, CLAIMS, domain_resource.authority.claims)


@click.command("transfer-authority", cls=Verb)
@click.argument("domain", metavar="DOMAIN")
@option("--to CONTROLLER", "The new master-of-record.", "to_controller", required=True)
@option("--force", "Do not wait until the present master-of-record releases the domain.")
@option("--reason TEXT", "The reason. Required with --force.")
@option("--wait", "Wait until the transfer is complete.")
@options.wait_timeout_option("5m")
@options.change_options
def transfer(session: Session, domain: str, **given: Any) -> None:
    """Transfer the authority over a domain. Ask the master of the parent domain; only this one may do it.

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
    present_write(session, reply, done)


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
