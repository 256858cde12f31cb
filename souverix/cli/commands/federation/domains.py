"""Domains. The commands for their authority are in `authority`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.documents import read_resource
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.sizes import parse_size
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import parse_duration, parse_time
from souverix.cli.requests import fill, send
from souverix.cli.resources import NodeImpact, Resource
from souverix.cli.results import Columns, due, labels, marks, note_freshness, present_rows
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait, check_fields
from souverix.client import Client
from souverix.client.errors import BadInput
from souverix.settings.options import combined, option
from souverix.v1 import child_limit_pb2, data_policy_pb2, domain_pb2

#: When nodes are quarantined without a request.
_quarantine_options = combined(
    option(
        "--quarantine-drift-score SCORE",
        "Quarantine nodes with at least this drift score. 0: never. A domain with own quarantine rules inherits none.",
        "quarantine__drift_score",
        type=click.IntRange(0, 2**32 - 1),
    ),
    option(
        "--quarantine-drift-after DURATION",
        "How long the score must last. Default: 1h.",
        "quarantine__drift_after",
        type=parse_duration,
    ),
    option(
        "--quarantine-failed-after DURATION",
        "Quarantine nodes that report the health FAILED for this time. Default: never.",
        "quarantine__failed_after",
        type=parse_duration,
    ),
)


#: The word before the reason of a freeze that allows local emergencies.
_LOCAL_EMERGENCIES = "+local-emergencies"


def read_freeze(text: str) -> domain_pb2.ChangeFreeze:
    """Parses a freeze such as "2026-12-20/2027-01-02 holidays". Raises BadInput."""
    times, _, reason = text.strip().partition(" ")
    begin, slash, end = times.partition("/")
    allows_emergencies = reason.partition(" ")[0] == _LOCAL_EMERGENCIES
    if allows_emergencies:
        reason = reason.partition(" ")[2]
    if not slash or not reason:
        raise BadInput(f"{text!r} is no freeze", "write it like '2026-12-20/2027-01-02 holidays'")
    # Otherwise a typo would be noticed only in the emergency, when the site may be cut off.
    if reason.startswith("+") or _LOCAL_EMERGENCIES in reason:
        raise BadInput(
            f"the only option of a freeze is {_LOCAL_EMERGENCIES}, before the reason: {text!r}",
            f"write it like '2026-12-20/2027-01-02 {_LOCAL_EMERGENCIES} holidays'",
        )
    return domain_pb2.ChangeFreeze(
        start_time=parse_time(begin),
        end_time=parse_time(end),
        reason=reason,
        allows_local_emergencies=allows_emergencies,
    )


def read_child_limit(text: str) -> child_limit_pb2.ChildLimit:
    """Parses a limit such as "edge-zone-a1 events=1000000 bytes=2GiB blobs=1GiB". Raises BadInput."""
    child, *limits = text.split()
    limit = child_limit_pb2.ChildLimit(domain="" if child == "*" else child)
    for each in limits:
        name, _, size = each.partition("=")
        if name not in _CHILD_LIMITS:
            raise BadInput(
                f"{each!r} is no limit for a child", f"name one of {', '.join(_CHILD_LIMITS)}"
            )
        setattr(limit, _CHILD_LIMITS[name], parse_size(size))
    if not limits:
        raise BadInput(f"{text!r} limits nothing", f"write it like '{child} events=1000000'")
    return limit


_CHILD_LIMITS = {
    "events": "events_per_day",
    "bytes": "event_bytes_per_day",
    "blobs": "blob_bytes_per_day",
}


def _each(read: Callable[[str], Any]) -> Callable[[Any, Any, Sequence[str]], Sequence[Any]]:
    """Returns the callback of a repeatable option whose value "none" removes all values."""

    def read_all(context: click.Context, option: click.Parameter, texts: Sequence[str]) -> Any:
        # An empty list clears the field. An empty tuple means that the option was not given.
        return [] if tuple(texts) in (("none",), ("",)) else tuple(map(read, texts))

    return read_all


def _demand_warning(domain: domain_pb2.Domain, option_values: Mapping[str, Any]) -> str:
    if option_values.get("requires_approval") is False and domain.approval_domain not in (
        "",
        domain.id,
    ):
        return f"changes in {domain.id} still need approval, because {domain.approval_domain} above it requires that"
    above = domain.hardware_keys_domain
    if option_values.get("requires_hardware_keys") is False and above not in ("", domain.id):
        return (
            f"nodes in {domain.id} still need hardware keys, because {above} above it requires them"
        )
    return ""


DOMAINS = Resource(
    message=domain_pb2.Domain,
    noun="domain",
    plural="domains",
    names="domains/*",
    metavar="DOMAIN",
    example="edge-zone-a3",
    columns={
        "ID": "id",
        "PARENT": "parent",
        Minor("KIND"): "spec.kind",
        "NODES": "summary.node_count",
        "SUBTREE": "summary.subtree_node_count",
        Minor("LEVEL"): "authority.record.level",
        "MASTER-OF-RECORD": "authority.record.master_of_record",
        Minor("TERM"): "authority.term_path",
        Minor("AS OF"): "as_of_time",
        Minor("NEXT SYNC"): lambda domain: due(domain, "next_sync_time"),
        "MARKS": marks,
        Wide("LABELS"): labels,
    },
    spec_options=(
        option("--kind", "Kind of the domain.", type=options.EnumChoice(domain_pb2.DomainKind)),
        option("--display-name NAME", "Name shown to people."),
        option(
            "--drift-correction",
            "Whether drift of nodes is only reported, or corrected without a command. Default: as in the domain above.",
            type=options.EnumChoice(domain_pb2.DriftCorrection),
        ),
        option(
            "--conflict-strategy",
            "Which of two concurrent writes wins from now on: the later one, or that of the master-of-record. Default"
            " for a new domain: last-write-wins.",
            type=options.EnumChoice(domain_pb2.ConflictStrategy),
        ),
        _quarantine_options,
        options.constraint_options,
        option(
            "--freeze FREEZE",
            "A time in which no change begins, with the reason, such as '2026-12-20/2027-01-02 holidays'. With"
            f" {_LOCAL_EMERGENCIES} before the reason, operators of the domains below may override it, too. Repeatable."
            " Replaces all freezes that the domain had; 'none' removes them.",
            "freezes",
            multiple=True,
            callback=_each(read_freeze),
        ),
        option(
            "--requires-approval/--no-requires-approval",
            "Whether nodes here and below get another version only by a rollout that a second person has approved. A"
            " domain cannot lift what one above demands.",
            default=None,
        ),
        option(
            "--requires-hardware-keys/--no-requires-hardware-keys",
            "Whether new nodes here and below must enroll by a TPM. Enrolled nodes go on working with keys"
            " in files. A domain cannot lift what one above demands.",
            default=None,
        ),
        option(
            "--child-limit LIMIT",
            "How much a child domain may send to this one in a day, such as 'edge-zone-a1 events=1000000 bytes=2GiB"
            " blobs=1GiB'; '*' stands for every child without a limit of its own. Repeatable. Replaces all limits that"
            " the domain had; 'none' removes them.",
            "child_limits",
            multiple=True,
            callback=_each(read_child_limit),
        ),
        option(
            "--restrict-data KIND",
            "Data that does not leave the domain. Repeatable. Replaces what was kept; 'none' keeps nothing.",
            "restricted_data",
            multiple=True,
            type=options.EnumChoice(data_policy_pb2.DataKind, also=("none",)),
            callback=_each(str),
        ),
        options.own_tags_option,
        options.own_labels_option,
    ),
    reading={"view": "SUMMARY"},
    node_impact=NodeImpact(methods=("Update",), fields=("drift_correction", "quarantine")),
    warning=_demand_warning,
)
RETIRED_COLUMNS: Columns = {
    "ID": "id",
    "PARENT": "parent",
    "RETIRED": "retirement.time",
    "BY": "retirement.principal",
    "REASON": "retirement.reason",
    Minor("SUCCESSOR"): "retirement.successor",
}
DOMAINS.add_describe()
DOMAINS.add_set("--display-name 'Zone A3' --tag lab")
DOMAINS.add_delete(
    "If it still has nodes or domains below it, or its controller is linked, the exit code is 4. One with a"
    " controller is retired with it: see `federation retire`."
)
add_edit(DOMAINS)
add_label(DOMAINS)


def _check_fields(client: Client, name: str, conditions: Sequence[str]) -> str:
    """A `waiting.Check`. The summary includes the domains below, so these must be current, too."""
    if any(each.strip().startswith("summary.") for each in conditions):
        domain = options.short_name(name)
        client.call(domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True, page_size=1))
    return check_fields(DOMAINS, client, name, conditions)


add_wait(DOMAINS, "summary.node_count=0", _check_fields)


def fetch_domains(
    session: Session, domain: str = "", limit: int = 0, *, subtree: bool = True, **fields: Any
) -> domain_pb2.ListDomainsResponse:
    """Returns a domain with those below it, or all that the caller may see, with the sums over their nodes."""
    request = domain_pb2.ListDomainsRequest(
        domain=domain, include_subtree=subtree, view=domain_pb2.DOMAIN_VIEW_SUMMARY, **fields
    )
    return session.connection.fetch_all(request, limit)


def with_members(domain: domain_pb2.Domain) -> domain_pb2.Domain:
    """Returns a domain for a table of sums: the summary and the age of a cluster include its members."""
    if not domain.HasField("cluster_summary"):
        return domain
    shown = domain_pb2.Domain()
    shown.CopyFrom(domain)
    shown.summary.CopyFrom(domain.cluster_summary)
    shown.ClearField("as_of_time")
    if domain.HasField("cluster_as_of_time"):
        shown.as_of_time.CopyFrom(domain.cluster_as_of_time)
    return shown


@verbs.get.command("domains")
@DOMAINS.optional_argument
@options.scope_options
@options.with_tags_option
@option("--retired", "List the retired domains, and no others.")
@listing.options(domain_pb2.ListDomainsRequest)
def get_domains(session: Session, name: str, **given: Any) -> None:
    """List domains, parents before children, or show one. `federation status` shows them as a tree.

    With --domain and --no-subtree, the list has that domain and the domains directly in it.

    \b
    souverixctl get domains --domain region-a
    souverixctl get domain edge-zone-a3 -o yaml
    """
    if name and not DOMAINS.watches_one(given):
        reply, domain = DOMAINS.fetch(session, name)
        columns = RETIRED_COLUMNS if domain.HasField("retirement") else DOMAINS.columns
        present_rows(session, reply, columns, [domain])
        return
    request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    if given["retired"]:
        listing.send_list(session, request, given, RETIRED_COLUMNS, "no retired domains", name)
        return
    note_freshness(
        session, listing.send_list(session, request, given, DOMAINS.columns, "no domains", name)
    )


@verbs.create.command("domain")
@click.argument("id", metavar="[DOMAIN]", default="")
@option("--parent DOMAIN", "The parent domain.")
@options.file_option("The domain's spec, or a whole domain")
@combined(*DOMAINS.spec_options)
@options.write_options
def create_domain(session: Session, id: str, file: str | None, **given: Any) -> None:
    """Create a domain below an existing one. The master-of-record of the parent domain decides.

    \b
    souverixctl create domain edge-zone-a3 --parent region-a --kind edge-zone
    """
    from_file = read_resource(file, "domain", domain_pb2.Domain) if file else domain_pb2.Domain()
    request = domain_pb2.CreateDomainRequest(domain_id=id or from_file.id, spec=from_file.spec)
    fill(request.spec, given)
    if not request.domain_id or not request.spec.parent:
        raise BadInput(
            f"the new domain has no {'parent' if request.domain_id else 'id'}",
            "souverixctl create domain edge-zone-a3 --parent region-a",
        )
    reply = send(session, request, given)
    DOMAINS.present_write(
        session, reply, reply.domain.name, f"created below {request.spec.parent}", given
    )
