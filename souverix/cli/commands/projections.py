"""The options by which every view of the fleet is narrowed to some nodes. They become one filter of nodes."""

from __future__ import annotations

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

#: For a command that also takes the domain as its argument. See `one_target`.
domain_option = option("--domain DOMAIN", "This domain, in place of the argument.")


def one_target(argument: str, domain: str | None, prefix: str = "") -> str:
    """Returns the argument, or else --domain after `prefix`. Raises `BadInput` if both are given."""
    if argument and domain:
        raise BadInput("a name cannot be combined with --domain", "remove one of them")
    return f"{prefix}{domain}" if domain else argument


def node_options(field: str = "node_filter") -> Decorator:
    """Returns --tag, --policy, --filter and -l. Verbs get all of them as one filter, in `field`."""
    return combined(
        _condition(
            "--tag TAG",
            "Only nodes with this tag. Repeatable; all must match.",
            _each("tags"),
            multiple=True,
        ),
        _condition(
            "--policy ID",
            "Only nodes to which this policy applies, also by inheritance. Repeatable; all must match.",
            _each("policies"),
            multiple=True,
            type=_policy_id,
        ),
        options.node_filter_options(field),
    )


def window_options(no_past: str = "") -> Decorator:
    """Returns --since, which joins the filter of `node_options`, and --until or --as-of, which are `as_of_time`.

    With `no_past`, --until is refused for this reason.
    """

    def store(context: click.Context, _: click.Parameter, until: Timestamp | None) -> None:
        context.meta[_UNTIL] = until

    def check(
        context: click.Context, _: click.Parameter, as_of: Timestamp | None
    ) -> Timestamp | None:
        if as_of and context.meta[_UNTIL]:
            raise BadInput("--as-of and --until cannot be combined", "remove one of them")
        until = as_of or context.meta[_UNTIL]
        if until and no_past:
            raise BadInput(f"{context.command_path} knows only the present", no_past)
        check_window(context.meta.get(_SINCE), until)
        return until

    return combined(
        _condition(
            "--since TIME",
            "Only nodes of which something was recorded since then: 2026-02-27T03:45:00Z, or a DURATION ago.",
            _since,
            type=time_ago,
        ),
        option(
            "--until TIME",
            "End of the time window. It works like --as-of. Default: now.",
            type=time_ago,
            is_eager=True,
            expose_value=False,
            callback=store,
            hidden=bool(no_past),
        ),
        option(
            "--as-of TIME",
            "Show the state as the controller knew it at this time: 2026-02-27T03:45:00Z, or a DURATION ago.",
            "as_of_time",
            type=time_ago,
            callback=check,
            hidden=bool(no_past),
        ),
    )


def check_window(since: Timestamp | None, until: Timestamp | None) -> None:
    """Raises `BadInput` if a time window ends before it begins."""
    if since and until and since.ToNanoseconds() > until.ToNanoseconds():
        raise BadInput("--since is later than --until", "exchange them")


def _condition(
    usage: str, help: str, text_of: Callable[[Any], str], **attributes: Any
) -> Decorator:
    return option(usage, help, **options.as_condition(text_of), **attributes)


def _each(field: str) -> Callable[[tuple[str, ...]], str]:
    def quoted(value: str) -> str:
        return '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'

    return lambda values: " AND ".join(f"{field}:{quoted(value)}" for value in values)


def _policy_id(text: str) -> str:
    if "/" in text:
        raise BadInput(
            f"--policy takes an id, not {text!r}",
            f"write {text.rpartition('/')[2]}: it means the policies with this id in all domains",
        )
    return text


def _since(time: Timestamp) -> str:
    click.get_current_context().meta[_SINCE] = time
    return f"update_time >= {time.ToJsonString()}"
