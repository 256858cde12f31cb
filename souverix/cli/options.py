"""Shared options and arguments. Their names match request fields, so that `apply_options` can copy their values."""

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
from souverix.typed_values import TAG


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
        "Wait until the write is durably stored by this domain's controller, such as global. "
        "Default: wait only for the controller that commits the write.",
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
required_reason_option = option("--reason TEXT", "Reason to record in the audit log.", required=True)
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
    "--tag TAG", "Tag to set, for use in filters. Repeatable. Replaces all existing tags.", "tags", multiple=True
)
set_labels_option = option(
    "--label KEY=VALUE", "Label to set. Repeatable. Replaces all existing labels.", "labels", multiple=True
)


def parse_tag_filter(text: str, *, has_wildcards: bool = False) -> str:
    """Validates the value of a --tag option that filters a list. Raises `BadInput`."""
    if problem := TAG.find_pattern_problem(text) if has_wildcards else TAG.find_problem(text):
        raise BadInput(problem, "repeat --tag to require several tags")
    return text


#: Filters a list by tag.
tag_filter_option = option(
    "--tag TAG", "Filter by tag. Repeatable; all tags must match.", "tags", multiple=True, type=parse_tag_filter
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


def _append_conditions(context: click.Context, option: click.Parameter, text: str | None) -> str | None:
    """Appends the conditions from other options, such as --tag, to the --filter expression.

    No parentheses are needed, because AND has the lowest precedence in the filter syntax.
    """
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
subtree_option = option("--subtree/--no-subtree", "Include subdomains.", "include_subtree", default=True)
scope_options = combined(
    option(
        "--domain DOMAIN", "Restrict to this domain and its subdomains. Default: all domains known to the controller."
    ),
    subtree_option,
)
#: Options that select the nodes a command changes.
target_options = combined(
    option("--domain DOMAIN", "Select the nodes in this domain, excluding subdomains."),
    option("--subtree", "Include subdomains.", "include_subtree"),
    filter_option,
)
#: The destination of a download.
out_option = option("--out FILE", "Output file, or - for stdout.", "path", default="-")
replace_option = option("--replace", "Overwrite the file if it exists.")
#: Passed to `Client.fetch_all`.
limit_option = option("--limit N", "Maximum number of entries, or 0 for all.", type=click.IntRange(min=0), default=1000)
#: Passed to `encryption.build_domain_encryptor`.
key_holder_option = option(
    "--key-holder DOMAIN",
    "Ancestor domain whose controller holds the decryption key and can read the secrets. Use when "
    "the target domain has no controller of its own; specify the nearest ancestor that has a "
    "controller.",
)
#: Options that restrict when nodes may be changed.
constraint_options = combined(
    option(
        "--maintenance-window WINDOW",
        "Times when changes may start, such as 'Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin'. "
        "The time zone defaults to UTC. An empty value allows changes at any time.",
        "constraints__maintenance_window",
    ),
    option(
        "--requires-online/--no-requires-online",
        "Start changes only while the node is LIVE. Default: any connectivity mode.",
        "constraints__requires_online",
        default=None,
    ),
    option(
        "--min-battery PERCENT",
        "Minimum battery charge required to start a change.",
        "constraints__min_battery_pct",
        type=click.IntRange(0, 100),
    ),
)
#: Help text for `override_constraints`.
OVERRIDE_HELP = (
    "Emergency override: change nodes regardless of maintenance windows, other constraints and "
    "freezes. The reason is recorded in the audit log. Overriding a freeze requires the operator "
    "role in the domain that declared it, unless the freeze allows local emergency overrides."
)
as_of_option = option(
    "--as-of TIME",
    "Show the state known to the controller at this time: a timestamp such as 2026-02-27T03:45:00Z, "
    "or a DURATION before now.",
    "as_of_time",
    type=time_ago,
)


def reject_as_of(option_values: Mapping[str, Any]) -> None:
    """Raises BadInput if --as-of is set. Called before starting a watch."""
    if option_values["as_of_time"]:
        raise BadInput("--as-of and --watch cannot be combined", "remove one of the two options")


def wait_timeout_option(default: str) -> Decorator:
    """Returns the --wait-timeout option. `default` is a duration such as "5m"."""
    help = "How long to wait before failing with exit code 7. A timeout does not cancel the operation."
    return option("--wait-timeout DURATION", help, type=parse_duration, default=default)


def is_given(parameter: str) -> bool:
    """Returns whether a parameter of the running command was set on the command line."""
    return click.get_current_context().get_parameter_source(parameter) is ParameterSource.COMMANDLINE


def reject_other_options(conflicts_with: str, *allowed_options: str) -> None:
    """Raises `BadInput` if the user set a parameter that is not in `allowed_options`.

    `conflicts_with` names the option or argument that excludes the other parameters, for the error message.
    """
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in context.params and parameter.name not in allowed_options and is_given(str(parameter.name)):
            raise BadInput(
                f"{conflicts_with} and {parameter.opts[-1]} cannot be combined",
                "remove one of the conflicting arguments",
            )


#: The noun that error messages use for each top-level collection.
_NOUNS_BY_COLLECTION = {
    "attention": "an attention item",
    "commands": "a command",
    "conflicts": "a conflict",
    "domains": "a domain",
    "nodes": "a node",
}


def parse_resource_ids(pattern: str, text: str, list_command: str = "") -> list[str]:
    """Returns the IDs in a resource name. Raises BadInput if the name does not match `pattern`.

    For the pattern `domains/*/policies/*`, both `domains/d1/policies/p1` and the short form `d1/p1` are accepted.
    `list_command` is the list command to suggest in errors, and defaults to `get` with the collection name.
    """
    segments, pattern_segments = text.split("/"), pattern.split("/")
    is_short_name = len(segments) == pattern_segments.count("*")
    ids = segments if is_short_name else segments[1::2]
    is_full_name = segments[::2] == pattern_segments[: len(segments)][::2]
    # A domain can be named "nodes", in which case its policies must be specified by their full names.
    other_kind = (
        _NOUNS_BY_COLLECTION.get(segments[0]) if len(segments) == 2 and (is_short_name or not is_full_name) else None
    )
    if other_kind or len(ids) != pattern_segments.count("*") or not all(ids) or not (is_short_name or is_full_name):
        if pattern_segments[-1] != "*":
            raise BadInput(
                f"{text!r} is not a valid name for the {pattern_segments[-1].replace('-', ' ')} of a domain",
                f"use the domain's ID, or {pattern.replace('*', 'DOMAIN')}",
            )
        collection = pattern_segments[-2]
        raise BadInput(
            f"{text!r} is {f'the name of {other_kind}' if other_kind else f'not a valid name for {collection}'}",
            f"use {'DOMAIN/ID' if len(pattern_segments) > 2 else 'the ID'}, as shown by "
            f"`{list_command or f'get {collection}'}`",
        )
    return ids


def full_name(pattern: str, text: str, list_command: str = "") -> str:
    """Expands a short name such as `d1/p1` to `domains/d1/policies/p1`. See `parse_resource_ids`. Raises BadInput."""
    ids = iter(parse_resource_ids(pattern, text, list_command))
    return "/".join(next(ids) if part == "*" else part for part in pattern.split("/"))


def short_name(name: str) -> str:
    """Shortens a full name such as `domains/d1/policies/p1` to `d1/p1`."""
    return "/".join(name.split("/")[1::2])


def name_argument(pattern: str, metavar: str, list_command: str = "", *, required: bool = True) -> Decorator:
    """Returns the `name` argument, which commands receive as a full resource name.

    Args:
        pattern: The resource name pattern, such as `domains/*/policies/*`.
        metavar: The placeholder shown in the usage line.
        list_command: The list command to suggest if the name is invalid.
        required: If false, the argument may be omitted and defaults to an empty string.
    """

    def expand(context: click.Context, argument: click.Parameter, text: str | None) -> str:
        return "" if text is None else full_name(pattern, text, list_command)

    return click.argument(
        "name",
        metavar=metavar if required else f"[{metavar}]",
        required=required,
        callback=expand,
        shell_complete=completion.name_completer(pattern),
    )


node_argument = name_argument("nodes/*", "NODE")


def file_option(content: str) -> Decorator:
    """Returns the -f/--file option. `content` describes the file in the help text."""
    return option("-f --file FILE", f"{content}, in YAML or JSON. Use - for stdin.")
