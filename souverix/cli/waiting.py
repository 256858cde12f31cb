"""The `wait` verb. Only up-to-date state can meet a condition; unknown or stale state never does."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import click
from google.protobuf.duration_pb2 import Duration

from souverix.cli import options, verbs
from souverix.cli.global_options import get_global_settings
from souverix.cli.output.times import duration_seconds
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client import Client, Context, StatusCode
from souverix.client.errors import POLICIES_NOT_CURRENT, ApiError, BadInput, WaitedTooLong
from souverix.field_paths import unquote_path
from souverix.formatting import enum_name, format_duration
from souverix.settings.options import option

POLL_INTERVAL_S = 0.5
#: The condition that a resource does not exist.
DELETE = "delete"
#: Status codes that leave the resource's state unknown, so the wait continues.
_TRANSIENT_CODES = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.RESOURCE_EXHAUSTED)

#: A function that takes the client, the full resource name and the conditions. It returns the reason to keep waiting,
#: or an empty string if all conditions are met. Raises `ApiError`.
ConditionCheck = Callable[[Client, str, Sequence[str]], str]


def check_fields(
    kind: Resource,
    client: Client,
    name: str,
    conditions: Sequence[str],
    *,
    on_mismatch: Callable[[Any], None] | None = None,
) -> str:
    """Fetches a resource and describes the fields that do not meet `conditions`.

    Returns an empty string if all conditions are met. Otherwise `on_mismatch` is called with the resource, and can
    raise an error to end the wait. Raises `BadInput` or `ApiError`.
    """
    comparisons = [_Comparison(kind.message.DESCRIPTOR, text) for text in conditions]
    resource = kind.extract_resource(client.call(kind.get_request(name)))
    mismatch = ", ".join(filter(None, (comparison.describe_mismatch(resource) for comparison in comparisons)))
    if mismatch and on_mismatch:
        on_mismatch(resource)
    return mismatch


def add_wait(
    kind: Resource,
    example: str,
    check: ConditionCheck | None = None,
    syntax: str = "",
    *,
    current: bool = True,
    extra_help: str = "",
) -> None:
    """Adds `wait KIND NAME --for CONDITION`.

    Args:
        kind: The resource kind.
        example: An example condition for the help text.
        check: A custom check to use instead of `check_fields`.
        syntax: Help text for the conditions that `check` accepts.
        current: Whether to reject stale reads. If false, `check` must handle stale data itself.
        extra_help: Additional help text.
    """

    def run(session: Session, name: str, conditions: Sequence[str], wait_timeout: Duration) -> None:
        if DELETE in conditions and len(conditions) > 1:
            raise BadInput("--for delete cannot be combined with another condition", "remove the other conditions")
        command_line = get_global_settings(click.get_current_context()).maps[0]
        if "timeout" in command_line and not options.is_given("wait_timeout"):
            timeout_text = format_duration(duration_seconds(wait_timeout))
            session.output.warn(
                f"--timeout applies to each request; use --wait-timeout to limit the wait (currently {timeout_text})"
            )
        subject = f"{kind.noun} {options.short_name(name)}"
        _wait(
            session,
            replace(session.connection.context, current=current, retry_for_s=0),
            check or partial(check_fields, kind),
            name,
            subject,
            conditions,
            duration_seconds(wait_timeout),
        )
        if session.output.is_table:
            result = "does not exist at this controller" if DELETE in conditions else f"meets {', '.join(conditions)}"
            session.output.line(f"{subject} {result}")
        else:
            session.output.document({"name": name, "conditions": list(conditions)})

    help = (
        f"Wait until {kind.with_article} meets a condition.\n\nStale data never meets a condition, so "
        "the wait continues while the resource's controller is unreachable. Exits with code 7 on "
        f"timeout. {extra_help}"
    ).strip()
    syntax = syntax or (
        "FIELD=VALUE or FIELD!=VALUE, where FIELD is a path in the -o yaml output, such as spec.labels.site"
    )
    condition = option(
        "--for CONDITION",
        f"{syntax}; or `delete`. Repeatable; all conditions must be met.",
        "conditions",
        multiple=True,
        required=True,
    )
    parameters = (kind.argument, condition, options.wait_timeout_option("5m"))
    kind.add_command(verbs.wait, run, help, f"{kind.example} --for {example}", *parameters)


def _wait(
    session: Session,
    context: Context,
    check: ConditionCheck,
    name: str,
    subject: str,
    conditions: Sequence[str],
    timeout_s: float,
) -> None:
    """Polls until the conditions are met. Raises `WaitedTooLong`, `BadInput` and `ApiError`."""
    deadline_s = time.monotonic() + timeout_s
    for_deletion = DELETE in conditions
    reported_state = ""
    with Client(context) as client:
        while True:
            try:
                mismatch = _run_check(session, client, check, name, () if for_deletion else conditions)
                mismatch = mismatch or ("it still exists" if for_deletion else "")
            except ApiError as error:
                if error.code is StatusCode.NOT_FOUND:
                    mismatch = "" if for_deletion else "not found"
                elif error.code in _TRANSIENT_CODES:
                    # The advice after the semicolon is to allow stale reads, which a wait never does.
                    cause = error.message.partition("; ")[0] if error.reason == "NOT_CURRENT" else error.message
                    mismatch = f"its state is unknown: {cause}"
                else:
                    raise
            if not mismatch:
                return
            if (remaining_s := deadline_s - time.monotonic()) <= 0:
                raise WaitedTooLong(
                    f"timed out waiting for {subject} after {format_duration(timeout_s)}: {mismatch}",
                    "retry with a longer --wait-timeout",
                )
            # Ignore the text after the colon, which may contain an age that changes on every poll.
            if (state := mismatch.partition(":")[0]) != reported_state:
                session.output.note(f"waiting for {subject}: {mismatch}")
                reported_state = state
            time.sleep(min(POLL_INTERVAL_S, remaining_s))


def _run_check(session: Session, client: Client, check: ConditionCheck, name: str, conditions: Sequence[str]) -> str:
    """Runs a check, for which the resource's own data must be current, but inherited policies need not be.

    A disconnected controller keeps applying the policies that it has, so they are the desired state of its subtree.
    """
    try:
        return check(client, name, conditions)
    except ApiError as error:
        if error.reason != POLICIES_NOT_CURRENT:
            raise
        unreachable_domain = error.metadata["domain"]
    with Client(replace(client.context, current=False)) as last_known_client:
        mismatch = check(last_known_client, name, conditions)
    if not mismatch:
        session.output.warn(f"{unreachable_domain} is unreachable, so its last known policies were used")
    return mismatch


class _Comparison:
    """A FIELD=VALUE or FIELD!=VALUE condition. Raises `BadInput` for an unknown field or enum value."""

    def __init__(self, descriptor: Any, text: str) -> None:
        left_operand, equals, self._value = (part.strip() for part in text.partition("="))
        self._is_negated, self._path = left_operand.endswith("!"), left_operand.removesuffix("!").strip()
        if not equals:
            raise BadInput(f"invalid condition {text!r}", "use FIELD=VALUE, FIELD!=VALUE or delete")
        self._fields: list[Any] = []
        self._map_key: str | None = None
        remaining_path = self._path
        while descriptor is not None:
            name, _, remaining_path = remaining_path.partition(".")
            field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(name)
            if field is None:
                raise BadInput(
                    f"{self._path} is not a scalar field",
                    f"{descriptor.name} has these fields: {', '.join(descriptor.fields_by_name)}",
                )
            self._fields.append(field)
            descriptor = field.message_type
            if descriptor is not None and descriptor.GetOptions().map_entry and remaining_path:
                self._map_key = unquote_path(remaining_path)
                return
            if field.is_repeated or (descriptor is None and remaining_path):
                raise BadInput(f"{self._path} is not a scalar field", "use a string, number, boolean or enum field")
        if field.enum_type is not None or field.type == field.TYPE_BOOL:
            self._value = self._normalize_choice(field.enum_type)

    def _normalize_choice(self, enum: Any) -> str:
        """Validates the expected value and returns its canonical spelling. `enum` is None for a boolean field."""
        choices = {"true": "true", "false": "false"}
        if enum is not None:
            names = {value.name: enum_name(enum, value.number) for value in enum.values if value.number}
            choices = {
                options.to_kebab_case(spelling): short_name
                for full_name, short_name in names.items()
                for spelling in (full_name, short_name)
            }
        if options.to_kebab_case(self._value) not in choices:
            valid_values = ", ".join(dict.fromkeys(choices.values()))
            raise BadInput(f"invalid value {self._value!r} for {self._path}", f"use one of {valid_values}")
        return choices[options.to_kebab_case(self._value)]

    def describe_mismatch(self, resource: Any) -> str:
        """Describes the actual value, or returns an empty string if the condition is met.

        An unset field satisfies neither = nor !=.
        """
        value = resource
        for field in self._fields:
            if field.has_presence and not value.HasField(field.name):
                return f"{self._path} is unknown"
            value = getattr(value, field.name)
        if self._map_key is not None:
            value = value.get(self._map_key, "")
        elif field.enum_type is not None:
            if not value:
                return f"{self._path} is unknown"
            value = enum_name(field.enum_type, value)
        text = (
            str(value).lower()
            if isinstance(value, bool)
            else str(value).removesuffix(".0" if isinstance(value, float) else "")
        )
        if not text:
            return f"{self._path} has no value"
        return f"{self._path} is {text}" if (text == self._value) == self._is_negated else ""
