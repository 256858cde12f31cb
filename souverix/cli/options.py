"""Shared options and arguments. Their names match request fields, so that `fill` can copy their values."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from souverix.cli import completion
from souverix.cli.output.times import parse_duration, time_ago
from souverix.cli.selectors import Selector, parse_selector
from souverix.client.errors import BadInput
from souverix.formatting import enum_name
from souverix.settings.options import Decorator, combined, option


class EnumChoice(click.Choice[str]):
    """A choice of API enum values, such as edge-zone (or EDGE_ZONE) for DOMAIN_KIND_EDGE_ZONE."""

    def __init__(self, enum: Any, first_n: int | None = None, also: Sequence[str] = ()) -> None:
        """`first_n` restricts the choice to the first values. `also` adds choices that the command handles itself."""
        words = [enum_name(enum.DESCRIPTOR, number) for number in enum.values() if number]
        super().__init__([*map(to_kebab_case, words[:first_n]), *also], case_sensitive=False)

    def normalize_choice(self, choice: object, ctx: click.Context | None) -> str:
        """Returns the canonical spelling of a choice."""
        return to_kebab_case(str(choice))


def to_kebab_case(word: str) -> str:
    """Converts an enum name to its command-line spelling, such as EDGE_ZONE to edge-zone."""
    return word.lower().replace("_", "-")


#: The click type for file options.
FILE = click.Path(path_type=Path)

#: Options shared by all writes.
write_options = combined(
    option("--dry-run", "Validate the request without applying it.", "validate_only"),
    option(
        "--wait-durable DOMAIN",
        "Wait until the write is durable at this domain, such as global. Default: wait only for the "
        "controller that commits the write.",
        "durable_at",
    ),
    option(
        "--request-id ID",
        "Request ID of an earlier write with an unknown outcome, to retry it safely. Default: a new ID.",
        default=lambda: uuid.uuid4().hex,
        show_default=False,
    ),
)
etag_option = option(
    "--etag ETAG",
    "Write only if the resource still has this etag (see `get … -o yaml`). Otherwise, fail with exit code 4.",
)
reason_option = option("--reason TEXT", "Reason to record in the audit log.")
required_reason_option = option(
    "--reason TEXT", "Reason to record in the audit log.", required=True
)
#: The key in click's `meta` under which `metadata_reason_option` stores its value.
REASON = "souverixctl.reason"
#: --reason for audited requests that have no reason field. Added automatically to commands with --dry-run.
metadata_reason_option = option(
    "--reason TEXT",
    "Reason to record in the audit log.",
    expose_value=False,
    callback=lambda context, _, text: context.meta.update({REASON: text}),
)
#: Options for writes that modify an existing resource.
change_options = combined(etag_option, write_options)
#: Options that set a resource's tags and labels.
set_tags_option = option(
    "--tag TAG",
    "Tag to set, for use in filters. Repeatable. Replaces all existing tags.",
    "tags",
    multiple=True,
)
set_labels_option = option(
    "--label KEY=VALUE",
    "Label to set. Repeatable. Replaces all existing labels.",
    "labels",
    multiple=True,
)
#: Filters a list by tag.
tag_filter_option = option(
    "--tag TAG", "Filter by tag. Repeatable; all tags must match.", "tags", multiple=True
)


_CONDITIONS = "souverixctl.conditions"


def selector_option(**attributes: Any) -> Decorator:
    """Returns the -l option, whose value is a `Selector`. `attributes` are passed to `click.option`."""
    help = (
        "Label selector, such as site=harbour, 'tier in (edge,core)' or '!retired'. All comma-separated "
        "requirements must match."
    )
    return option("-l --selector SELECTOR", help, type=parse_selector, **attributes)


def as_condition(format_condition: Callable[[Any], str]) -> dict[str, Any]:
    """Returns click attributes for an option that adds the condition `format_condition(value)` to --filter."""

    def store(context: click.Context, option: click.Parameter, value: Any) -> None:
        if value:
            context.meta.setdefault(_CONDITIONS, []).append(format_condition(value))

    return {"is_eager": True, "expose_value": False, "callback": store}


def _append_conditions(
    context: click.Context, option: click.Parameter, text: str | None
) -> str | None:
    """Appends the conditions to --filter. No parentheses are needed, because AND has the lowest precedence."""
    conditions = context.meta.get(_CONDITIONS)
    return " AND ".join(filter(None, [text, *conditions])) if conditions else text


def node_filter_options(field: str) -> Decorator:
    """Returns --filter and -l for nodes. Both are combined into `field`, so a command cannot ignore the selector."""
    help = "Node filter, such as 'mode = AUTONOMOUS AND version < 1.4.7'."
    return combined(
        option("--filter FILTER", help, field, callback=_append_conditions),
        selector_option(**as_condition(Selector.as_filter)),
    )


filter_option = node_filter_options("filter")
#: For reads. Commands that change nodes use `target_options`, which exclude subdomains by default.
subtree_option = option(
    "--subtree/--no-subtree", "Include subdomains.", "include_subtree", default=True
)
scope_options = combined(
    option(
        "--domain DOMAIN",
        "Only this domain and its subdomains. Default: all domains that the controller knows.",
    ),
    subtree_option,
)
#: The nodes that a command changes.
target_options = combined(
    option("--domain DOMAIN", "The nodes of this domain, excluding subdomains."),
    option("--subtree", "Include the domains below.", "include_subtree"),
    filter_option,
)
#: Where a command writes what it downloads.
out_option = option("--out FILE", "File to write; - is stdout.", "path", default="-")
replace_option = option("--replace", "Replace the file if it exists.")
#: For `fetch_all` of the client.
limit_option = option(
    "--limit N", "Maximum number of entries; 0 means all.", type=click.IntRange(min=0), default=1000
)
#: For `encryption.for_domain`.
key_holder_option = option(
    "--key-holder DOMAIN",
    "For secrets of a domain without a controller of its own: the nearest domain above that has one. That controller"
    " can read them.",
)
#: When nodes may be changed.
constraint_options = combined(
    option(
        "--maintenance-window WINDOW",
        "When changes may begin, such as 'Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin'. Without a time zone, it"
        " is UTC. Empty: at any time.",
        "constraints__maintenance_window",
    ),
    option(
        "--requires-online/--no-requires-online",
        "Begin changes only while the node is LIVE. Default: in any mode.",
        "constraints__requires_online",
        default=None,
    ),
    option(
        "--min-battery PERCENT",
        "Begin changes only with at least this battery charge.",
        "constraints__min_battery_pct",
        type=click.IntRange(0, 100),
    ),
)
#: What `override_constraints` does, for the help.
ABOUT_OVERRIDE = (
    "For emergencies: change nodes although their maintenance window, another constraint or a freeze forbids it. The"
    " audit log names the reason. A freeze yields only to operators of its domain, unless it allows local emergencies."
)
as_of_option = option(
    "--as-of TIME",
    "Show the state as the controller knew it at this time: 2026-02-27T03:45:00Z, or a DURATION ago.",
    "as_of_time",
    type=time_ago,
)


def refuse_past(option_values: Mapping[str, Any]) -> None:
    """Raises BadInput if `as_of_option` was given to a watch."""
    if option_values["as_of_time"]:
        raise BadInput("--as-of and --watch cannot be combined", "remove one of them")


def wait_timeout_option(default: str) -> Decorator:
    """Returns the option --wait-timeout. `default` is a duration such as "5m"."""
    help = "Longest wait. If it passes, the exit code is 7; what was requested continues."
    return option("--wait-timeout DURATION", help, type=parse_duration, default=default)


def is_given(parameter: str) -> bool:
    """Tells whether a parameter of the running command was typed."""
    return (
        click.get_current_context().get_parameter_source(parameter) is ParameterSource.COMMANDLINE
    )


def refuse_others(subject: str, *allowed: str) -> None:
    """Raises `BadInput` if the running command was given a parameter that is not allowed with `subject`."""
    context = click.get_current_context()
    for each in context.command.params:
        if each.name in context.params and each.name not in allowed and is_given(str(each.name)):
            raise BadInput(
                f"{subject} and {each.opts[-1]} cannot be combined", "remove one of them"
            )


#: The noun for a two-part name, by its collection. Error messages use it.
_KINDS = {
    "attention": "an attention item",
    "commands": "a command",
    "conflicts": "a conflict",
    "domains": "a domain",
    "nodes": "a node",
}


def ids_in(pattern: str, text: str, shown_by: str = "") -> list[str]:
    """Returns the ids in a name. Raises BadInput.

    The name may be complete, such as `domains/d1/policies/p1` for the pattern `domains/*/policies/*`, or `d1/p1`.
    `shown_by` is the verb that lists the collection, if it is not `get`.
    """
    words, parts = text.split("/"), pattern.split("/")
    is_short = len(words) == parts.count("*")
    ids = words if is_short else words[1::2]
    is_complete = words[::2] == parts[: len(words)][::2]
    # A domain may be called "nodes", but then its policies need their complete names.
    other = _KINDS.get(words[0]) if len(words) == 2 and (is_short or not is_complete) else None
    if other or len(ids) != parts.count("*") or not all(ids) or not (is_short or is_complete):
        collection = parts[-2]
        raise BadInput(
            f"{text!r} is {f'the name of {other}' if other else f'not a name in {collection}'}",
            f"write {'DOMAIN/ID' if len(parts) > 2 else 'its id'}, as shown by `{shown_by or f'get {collection}'}`",
        )
    return ids


def full_name(pattern: str, text: str, shown_by: str = "") -> str:
    """Returns `domains/d1/policies/p1` for `d1/p1`. Reads the name like `ids_in`. Raises BadInput."""
    ids = iter(ids_in(pattern, text, shown_by))
    return "/".join(next(ids) if part == "*" else part for part in pattern.split("/"))


def short_name(name: str) -> str:
    """Returns the ids in a full name: `d1/p1` for `domains/d1/policies/p1`."""
    return "/".join(name.split("/")[1::2])


def name_argument(
    pattern: str, metavar: str, shown_by: str = "", *, required: bool = True
) -> Decorator:
    """Returns the argument `name`. Verbs get the full name, or "" if an optional one is not given."""

    def complete(context: click.Context, argument: click.Parameter, text: str | None) -> str:
        return "" if text is None else full_name(pattern, text, shown_by)

    return click.argument(
        "name",
        metavar=metavar if required else f"[{metavar}]",
        required=required,
        callback=complete,
        shell_complete=completion.name_completer(pattern),
    )


node_argument = name_argument("nodes/*", "NODE")


def file_option(content: str) -> Decorator:
    """Returns the option -f/--file."""
    return option("-f --file FILE", f"{content}, in YAML or JSON; - is stdin.")
