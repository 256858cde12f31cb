"""The node selection and time window options shared by all fleet views. They combine into a single node filter."""

import re
from collections.abc import Callable
from typing import Any

import click
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli import options
from souverix.cli.output.times import time_ago
from souverix.client.errors import BadInput
from souverix.settings.options import Decorator, combined, option

_SINCE, _UNTIL = "souverixctl.since", "souverixctl.until"

#: --domain for commands that also accept the domain as a positional argument. See `resolve_target`.
domain_option = option("--domain DOMAIN", "Domain to show, as an alternative to the positional argument.")


def resolve_target(argument: str, domain: str | None, prefix: str = "") -> str:
    """Returns the positional argument, or `domain` prefixed with `prefix`. Raises `BadInput` if both are set."""
    if argument and domain:
        raise BadInput("a name cannot be combined with --domain")
    return f"{prefix}{domain}" if domain else argument


def node_options(field: str = "node_filter") -> Decorator:
    """Returns the --tag, --policy, --filter and -l options, which the command receives as one filter in `field`."""
    return combined(
        _filter_option(
            "--tag TAG",
            "Include only nodes with this tag. Repeatable; all tags must match.",
            _make_match_all_filter("tags"),
            multiple=True,
            type=_parse_tag_pattern,
        ),
        _filter_option(
            "--policy ID",
            "Include only nodes that this policy applies to, directly or by inheritance. Repeatable; "
            "all policies must match.",
            _make_match_all_filter("policies"),
            multiple=True,
            type=_parse_policy_id,
        ),
        options.node_filter_options(field),
    )


def window_options(no_history_hint: str = "") -> Decorator:
    """Returns the --since, --until and --as-of options.

    --since adds a condition to the node filter, while --until and --as-of both set `as_of_time`. Commands that do not
    support historical queries pass `no_history_hint`, which is shown when rejecting --until or --as-of.
    """

    def store_until(context: click.Context, _: click.Parameter, until: Timestamp | None) -> None:
        context.meta[_UNTIL] = until

    def resolve_as_of(context: click.Context, _: click.Parameter, as_of: Timestamp | None) -> Timestamp | None:
        if as_of and context.meta[_UNTIL]:
            raise BadInput("--as-of and --until cannot be combined")
        until = as_of or context.meta[_UNTIL]
        if until and no_history_hint:
            raise BadInput(f"{context.command_path} does not support --as-of or --until", no_history_hint)
        check_window(context.meta.get(_SINCE), until)
        return until

    return combined(
        _filter_option(
            "--since TIME",
            "Include only nodes with activity recorded since this time: 2026-02-27T03:45:00Z, or a "
            "relative duration such as 2h.",
            _build_since_filter,
            type=time_ago,
        ),
        option(
            "--until TIME",
            "End of the time window. Equivalent to --as-of. Default: now.",
            type=time_ago,
            is_eager=True,
            expose_value=False,
            callback=store_until,
            hidden=bool(no_history_hint),
        ),
        option(
            "--as-of TIME",
            "Show the state that the controller had at this time: 2026-02-27T03:45:00Z, or a "
            "relative duration such as 2h.",
            "as_of_time",
            type=time_ago,
            callback=resolve_as_of,
            hidden=bool(no_history_hint),
        ),
    )


def check_window(since: Timestamp | None, until: Timestamp | None) -> None:
    """Raises `BadInput` if the time window ends before it starts."""
    if since and until and since.ToNanoseconds() > until.ToNanoseconds():
        raise BadInput("--since is later than --until")


def _filter_option(usage: str, help: str, build_filter: Callable[[Any], str], **attributes: Any) -> Decorator:
    return option(usage, help, **options.as_condition(build_filter), **attributes)


def _make_match_all_filter(field: str) -> Callable[[tuple[str, ...]], str]:
    def quote(value: str) -> str:
        return '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'

    return lambda values: " AND ".join(f"{field}:{quote(value)}" for value in values)


def _parse_tag_pattern(text: str) -> str:
    return options.parse_tag_filter(text, has_wildcards=True)


def _parse_policy_id(text: str) -> str:
    if "/" in text:
        raise BadInput(
            f"--policy requires a policy ID without a domain, got {text!r}",
            f"use {text.rpartition('/')[2]}, which matches policies with that ID in every domain",
        )
    return text


def _build_since_filter(time: Timestamp) -> str:
    click.get_current_context().meta[_SINCE] = time
    return f"update_time >= {time.ToJsonString()}"
