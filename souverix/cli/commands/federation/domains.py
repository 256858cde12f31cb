"""Commands that manage domains. The domain authority commands are in `authority`."""

import shutil
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click
from google.protobuf.timestamp_pb2 import Timestamp
from rich.text import Text

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation.air_gap import describe_air_gap, format_changes
from souverix.cli.commands.federation.controller_settings import (
    WAITING,
    autonomy_and_sync_options,
    check_sync_options,
    describe_waiting,
    is_waiting,
)
from souverix.cli.confirmation import Subtree
from souverix.cli.documents import read_resource
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.output import Cell, styled
from souverix.cli.output.sizes import parse_size
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import parse_duration, parse_time
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import NodeImpact, Resource
from souverix.cli.results import Columns, flags_cell, format_due_time, labels, present_rows, print_data_age
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait, check_fields
from souverix.client import Client
from souverix.client.errors import BadInput
from souverix.client.headline import build_headline, format_sentences
from souverix.formatting import format_count
from souverix.settings.options import combined, option
from souverix.v1 import child_limit_pb2, controller_pb2, data_policy_pb2, domain_pb2

#: The options that configure automatic quarantine.
_quarantine_options = combined(
    option(
        "--quarantine-drift-score SCORE",
        "Quarantine nodes whose drift score reaches this value; 0 disables the rule. A domain that "
        "sets its own quarantine rules inherits none from its parent.",
        "quarantine__drift_score",
        type=click.IntRange(0, 2**32 - 1),
    ),
    option(
        "--quarantine-drift-after DURATION",
        "How long a node must stay at or above the drift score before it is quarantined. Default: 1h.",
        "quarantine__drift_after",
        type=parse_duration,
    ),
    option(
        "--quarantine-failed-after DURATION",
        "Quarantine nodes whose health has been FAILED for this long. Default: never.",
        "quarantine__failed_after",
        type=parse_duration,
    ),
)


#: The keyword, placed before the reason, that lets subdomain operators override a freeze in an emergency.
_LOCAL_EMERGENCIES = "+local-emergencies"


def parse_freeze(text: str) -> domain_pb2.ChangeFreeze:
    """Parses a freeze such as "2026-12-20/2027-01-02 holidays". Raises BadInput."""
    time_range, _, reason = text.strip().partition(" ")
    start, slash, end = time_range.partition("/")
    allows_emergencies = reason.partition(" ")[0] == _LOCAL_EMERGENCIES
    if allows_emergencies:
        reason = reason.partition(" ")[2]
    if not slash or not reason:
        raise BadInput(f"invalid freeze {text!r}", "use 'START/END REASON', such as '2026-12-20/2027-01-02 holidays'")
    # Reject a mistyped modifier now. Otherwise the typo would only be noticed during an emergency, when the site may be
    # disconnected.
    if reason.startswith("+") or _LOCAL_EMERGENCIES in reason:
        raise BadInput(
            f"invalid freeze {text!r}: the only supported modifier is {_LOCAL_EMERGENCIES}, which "
            "must precede the reason",
            f"use a value such as '2026-12-20/2027-01-02 {_LOCAL_EMERGENCIES} holidays'",
        )
    return domain_pb2.ChangeFreeze(
        start_time=parse_time(start),
        end_time=parse_time(end),
        reason=reason,
        allows_local_emergencies=allows_emergencies,
    )


def parse_child_limit(text: str) -> child_limit_pb2.ChildLimit:
    """Parses a limit such as "edge-zone-a1 events=1000000 bytes=2GiB blobs=1GiB". Raises BadInput."""
    child, *limits = text.split()
    limit = child_limit_pb2.ChildLimit(domain="" if child == "*" else child)
    for assignment in limits:
        name, _, size = assignment.partition("=")
        if name not in _CHILD_LIMITS:
            raise BadInput(f"unknown child limit {assignment!r}", f"use one of: {', '.join(_CHILD_LIMITS)}")
        setattr(limit, _CHILD_LIMITS[name], parse_size(size))
    if not limits:
        raise BadInput(
            f"child limit {text!r} does not specify any limits", f"use a value such as '{child} events=1000000'"
        )
    return limit


_CHILD_LIMITS = {"events": "events_per_day", "bytes": "event_bytes_per_day", "blobs": "blob_bytes_per_day"}


def _make_list_callback(parse: Callable[[str], Any]) -> Callable[[Any, Any, Sequence[str]], Sequence[Any]]:
    """Returns a click callback that parses each value of a repeatable option. The value "none" clears the field."""

    def parse_all(context: click.Context, option: click.Parameter, texts: Sequence[str]) -> Any:
        # An empty list clears the field. An empty tuple means that the option was not given.
        clearing_texts = [text for text in texts if text in ("none", "")]
        if 0 < len(clearing_texts) < len(texts):
            raise click.BadParameter(f"{clearing_texts[0]!r} cannot be combined with other values")
        return [] if clearing_texts else tuple(map(parse, texts))

    return parse_all


def _format_inherited_requirement_warning(domain: domain_pb2.Domain, option_values: Mapping[str, Any]) -> str:
    """Returns a warning if the user disabled a requirement that an ancestor domain still enforces."""
    if option_values.get("requires_approval") is False and domain.approval_domain not in ("", domain.id):
        return f"changes in {domain.id} still need approval, because its ancestor {domain.approval_domain} requires it"
    ancestor = domain.hardware_keys_domain
    if option_values.get("requires_hardware_keys") is False and ancestor not in ("", domain.id):
        return f"nodes in {domain.id} still need hardware keys, because its ancestor {ancestor} requires them"
    return ""


def _print_plan(session: Session, before: domain_pb2.Domain, after: domain_pb2.Domain) -> None:
    """Prints how many nodes can change if an update ends observe-only mode. Raises `ApiError`."""
    if before.spec.observe_only and not after.spec.observe_only:
        count = Subtree(before.id, "drift.state != IN_SPEC").count(session)
        nodes = "an unknown number of nodes" if count is None else f"up to {format_count(count, 'node')}"
        session.output.line(f"plan: releases the waiting changes of {nodes}, and any waiting jobs and commands")
        session.output.note(f"to list the nodes, run `souverixctl get drift domains/{before.id}`")


def _format_flags(domain: domain_pb2.Domain) -> Cell:
    flags = flags_cell(domain)
    return Text.assemble(WAITING, flags and " ", flags) if is_waiting(domain) else flags


def _describe_state(domain: domain_pb2.Domain) -> Text | None:
    lines = [line for line in (describe_waiting(domain), describe_air_gap(domain)) if line]
    return Text("\n").join(lines) if lines else None


def print_waiting_note(session: Session, domain: domain_pb2.Domain) -> None:
    """Prints the next step if a domain waits for its controller, unless the output is meant for scripts."""
    if session.output.is_table and (waiting := describe_waiting(domain)):
        session.output.note(f"{domain.id} is {waiting.plain}")


DOMAINS = Resource(
    message=domain_pb2.Domain,
    merges_by_field=True,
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
        Minor("NEXT SYNC"): lambda domain: format_due_time(domain, "next_sync_time"),
        Minor("CHANGES"): format_changes,
        "FLAGS": _format_flags,
        Wide("LABELS"): labels,
    },
    set_on_creation=("controller",),
    spec_options=(
        option("--kind", "Domain kind.", type=options.EnumChoice(domain_pb2.DomainKind)),
        option("--display-name NAME", "Human-readable name."),
        option(
            "--drift-correction",
            "Whether drift is only reported or repaired automatically. Edits are delivered in both "
            "modes. Default: inherited from the parent domain.",
            type=options.EnumChoice(domain_pb2.DriftCorrection),
        ),
        option(
            "--observe-only/--no-observe-only",
            "Only compare the nodes in this domain and its subdomains with their desired state. Every "
            "change waits until this is turned off. A subdomain cannot opt out.",
            default=None,
        ),
        option(
            "--conflict-strategy",
            "Conflict resolution strategy: either the latest write or the master-of-record's write "
            "wins. Applies to future conflicts. Default for a new domain: last-write-wins.",
            type=options.EnumChoice(domain_pb2.ConflictStrategy),
        ),
        _quarantine_options,
        options.constraint_options,
        option(
            "--freeze FREEZE",
            "A period during which no changes may start, followed by a reason, such as "
            f"'2026-12-20/2027-01-02 holidays'. Put {_LOCAL_EMERGENCIES} before the reason to also "
            "let subdomain operators override the freeze. Repeatable. Replaces the domain's existing "
            "freezes; 'none' removes them.",
            "freezes",
            multiple=True,
            callback=_make_list_callback(parse_freeze),
        ),
        option(
            "--redundancy-label LABEL",
            "Node label whose values group the nodes that back each other up, such as the two nodes of "
            "an active/standby pair. Default: inherited from the parent domain.",
            "redundancy_groups__label",
        ),
        option(
            "--redundancy-max-unavailable COUNT",
            "How many members of a redundancy group may be unavailable for any reason. A change that "
            "would exceed this number waits. Default: 1.",
            "redundancy_groups__max_unavailable",
            type=click.IntRange(1, 2**32 - 1),
        ),
        option(
            "--requires-approval/--no-requires-approval",
            "Require a second user to approve edits to the policies of this domain and its "
            "subdomains, and reject other version changes there. A subdomain cannot opt out. "
            "Inherited policies are unaffected.",
            default=None,
        ),
        option(
            "--requires-hardware-keys/--no-requires-hardware-keys",
            "Require new nodes in this domain and its subdomains to enroll with a TPM. Nodes already "
            "enrolled with file-based keys keep working. A subdomain cannot opt out.",
            default=None,
        ),
        option(
            "--child-limit LIMIT",
            "Daily quota for data sent by a child domain, such as 'edge-zone-a1 events=1000000 "
            "bytes=2GiB blobs=1GiB'. Use '*' as the domain to set the default for all children. "
            "Repeatable. Replaces the existing limits; 'none' removes them.",
            "child_limits",
            multiple=True,
            callback=_make_list_callback(parse_child_limit),
        ),
        option(
            "--restrict-data KIND",
            "Kind of data that must not leave the domain. Repeatable. Replaces the existing "
            "restrictions; 'none' removes them.",
            "restricted_data",
            multiple=True,
            type=options.EnumChoice(data_policy_pb2.DataKind, also=("none",)),
            callback=_make_list_callback(str),
        ),
        options.set_tags_option,
        options.set_labels_option,
    ),
    reading={"view": "SUMMARY"},
    node_impact=NodeImpact(
        methods=("Update",), fields=("drift_correction", "observe_only", "quarantine"), print_plan=_print_plan
    ),
    warning=_format_inherited_requirement_warning,
    headline=_describe_state,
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
    "Exits with code 4 if the domain still has nodes or subdomains, or has or awaits its own controller. To close "
    "such a site, use `federation retire`."
)
add_edit(DOMAINS)
add_label(DOMAINS)


def _check_wait_conditions(client: Client, name: str, conditions: Sequence[str]) -> str:
    """Checks the `wait` conditions for a domain, and returns the reason to keep waiting or an empty string.

    Conditions on `summary` fields also require up-to-date data from all subdomains.
    """
    if any(condition.strip().startswith("summary.") for condition in conditions):
        domain = options.short_name(name)
        client.call(domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True, page_size=1))
    return check_fields(DOMAINS, client, name, conditions)


add_wait(DOMAINS, "summary.node_count=0", _check_wait_conditions)


def fetch_domains(
    session: Session, domain: str = "", limit: int = 0, *, subtree: bool = True, **fields: Any
) -> domain_pb2.ListDomainsResponse:
    """Lists domains with their node summaries.

    Args:
        session: The CLI session.
        domain: The ID of the domain to start from, or empty for all domains visible to the caller.
        limit: The maximum number of domains, or 0 for no limit.
        subtree: Whether to include all descendants rather than only direct children.
        **fields: Additional `ListDomainsRequest` fields.
    """
    request = domain_pb2.ListDomainsRequest(
        domain=domain, include_subtree=subtree, view=domain_pb2.DOMAIN_VIEW_SUMMARY, **fields
    )
    return session.connection.fetch_all(request, limit)


def print_headline(session: Session, domains: Sequence[domain_pb2.Domain], as_of_time: Timestamp | None = None) -> None:
    """Prints what is known about the subtrees in `domains`, unless the output is meant for scripts.

    Args:
        session: The CLI session.
        domains: Unfiltered domains in the SUMMARY view, parents first.
        as_of_time: The time of a point-in-time query.
    """
    output = session.output
    if not domains or not output.is_table or output.rows_only:
        return
    site = session.connection.call(controller_pb2.GetSiteRequest())
    headline = build_headline(domains, site, as_of_time)
    width = shutil.get_terminal_size().columns if output.stdout.is_terminal else 80
    for line in textwrap.wrap(format_sentences(*headline.status), width=width, break_on_hyphens=False):
        output.line(styled(line, "bold"))
    for warning in headline.warnings.values():
        output.line(styled(format_sentences(warning), "yellow"))
    output.line()


def with_cluster_members(domain: domain_pb2.Domain) -> domain_pb2.Domain:
    """If the domain is a cluster, returns a copy whose summary and as-of time include the cluster's members. Otherwise
    returns the domain unchanged.
    """
    if not domain.HasField("cluster_summary"):
        return domain
    cluster = domain_pb2.Domain()
    cluster.CopyFrom(domain)
    cluster.summary.CopyFrom(domain.cluster_summary)
    cluster.ClearField("as_of_time")
    if domain.HasField("cluster_as_of_time"):
        cluster.as_of_time.CopyFrom(domain.cluster_as_of_time)
    return cluster


@verbs.get.command("domains")
@DOMAINS.optional_argument
@options.scope_options
@options.tag_filter_option
@option("--retired", "List only retired domains.")
@listing.options(domain_pb2.ListDomainsRequest)
def get_domains(session: Session, name: str, **option_values: Any) -> None:
    """List domains, or show one.

    Parents are listed before their children. Use `federation status` for a tree view. With --domain and --no-subtree,
    only that domain and its direct children are listed.

    \b
    souverixctl get domains --domain region-a
    souverixctl get domain edge-zone-a3 -o yaml
    """
    if name and not DOMAINS.is_single_watch(option_values):
        reply, domain = DOMAINS.fetch(session, name)
        columns = RETIRED_COLUMNS if domain.HasField("retirement") else DOMAINS.columns
        present_rows(session, reply, columns, [domain])
        print_waiting_note(session, domain)
        return
    request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    if option_values["retired"]:
        listing.send_list(session, request, option_values, RETIRED_COLUMNS, "no retired domains", name)
        return
    print_data_age(session, listing.send_list(session, request, option_values, DOMAINS.columns, "no domains", name))


@verbs.create.command("domain")
@click.argument("id", metavar="[DOMAIN]", default="")
@option("--parent DOMAIN", "The parent domain.")
@options.file_option("A domain spec or a complete domain")
@option(
    "--with-controller",
    "Give the domain its own controller, and wait for it to join. The level, autonomy and sync options imply this.",
)
@option(
    "--level",
    "Authority level of the domain's own controller, which cannot be changed later. Default: regional for the kind "
    "region, autonomous for air-gap-island, and otherwise local.",
    type=click.Choice(["regional", "local", "autonomous"]),
)
@autonomy_and_sync_options
@combined(*DOMAINS.spec_options)
@options.write_options
def create_domain(session: Session, id: str, file: str | None, **option_values: Any) -> None:
    """Create a subdomain of an existing domain. Only the parent's master-of-record can commit this change.

    By default, the nearest ancestor's controller serves the domain, which suits a cluster or a tenant. For a site that
    must work during a partition, add --with-controller, and then join that controller with a token from `create token
    PARENT --child DOMAIN`. Until then, you can declare the domain's policies and nodes, but no node can enroll.

    \b
    souverixctl create domain rack-1 --parent edge-zone-a1 --kind cluster
    souverixctl create domain edge-zone-a3 --parent region-a --kind edge-zone --with-controller
    souverixctl create domain ship-1 --parent region-a --autonomy full --sync opportunistic --sync-frequency 6h
    """
    check_sync_options(option_values)
    from_file = read_resource(file, "domain", domain_pb2.Domain) if file else domain_pb2.Domain()
    request = domain_pb2.CreateDomainRequest(domain_id=id or from_file.id, spec=from_file.spec)
    if from_file.HasField("controller") or option_values["with_controller"]:
        request.controller.CopyFrom(from_file.controller)
    apply_options(request.controller, option_values)
    apply_options(request.spec, option_values)
    if not request.domain_id or not request.spec.parent:
        raise BadInput(
            f"the new domain requires {'a parent' if request.domain_id else 'an ID'}",
            "specify both, as in `souverixctl create domain rack-1 --parent edge-zone-a1`",
        )
    reply = send(session, request, option_values)
    DOMAINS.present_write(session, reply, reply.domain.name, f"created under {request.spec.parent}", option_values)
    if not option_values["validate_only"]:
        print_waiting_note(session, reply.domain)
