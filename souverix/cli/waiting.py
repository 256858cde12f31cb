"""The verb `wait`. Only a current answer meets a condition: what is unknown or only last known does not."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import click
from google.protobuf.duration_pb2 import Duration

from souverix.cli import options, verbs
from souverix.cli.global_options import get_global_settings
from souverix.cli.output.times import seconds_of
from souverix.cli.resources import Resource
from souverix.cli.session import Session
from souverix.client import Client, Context, StatusCode
from souverix.client.errors import BadInput, Refused, WaitedTooLong
from souverix.formatting import enum_name, format_duration
from souverix.settings.options import option

POLL_INTERVAL_S = 0.5
#: The condition that a resource does not exist.
DELETE = "delete"
#: Codes with which the state of the resource is unknown, so that the wait goes on.
_UNKNOWN = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.RESOURCE_EXHAUSTED)

#: Takes a client, a full name and conditions. Returns why they are not met, or "" if they are. Raises `Refused`.
Check = Callable[[Client, str, Sequence[str]], str]


def check_fields(kind: Resource, client: Client, name: str, conditions: Sequence[str]) -> str:
    """With a `kind`, the `Check` that compares fields. Raises `BadInput` and `Refused`."""
    comparisons = [_Comparison(kind.message.DESCRIPTOR, text) for text in conditions]
    resource = kind.resource_in(client.call(kind.get_request(name)))
    return ", ".join(filter(None, (each.mismatch(resource) for each in comparisons)))


def add_wait(
    kind: Resource,
    example: str,
    check: Check | None = None,
    syntax: str = "",
    *,
    current: bool = True,
) -> None:
    """Adds `wait KIND NAME --for CONDITION`. `check` and its `syntax` replace the comparison of fields. Unless
    `current` is set, `check` also gets answers that may be old, and decides whether they count.
    """

    def run(session: Session, name: str, conditions: Sequence[str], wait_timeout: Duration) -> None:
        if DELETE in conditions and len(conditions) > 1:
            raise BadInput("--for delete cannot be combined with another condition", "remove one")
        typed = get_global_settings(click.get_current_context()).maps[0]
        if "timeout" in typed and not options.is_given("wait_timeout"):
            limit = format_duration(seconds_of(wait_timeout))
            session.output.warn(
                f"--timeout limits each call; --wait-timeout limits the wait ({limit})"
            )
        subject = f"{kind.noun} {options.short_name(name)}"
        _wait(
            session,
            replace(session.connection.context, current=current, retry_for_s=0),
            check or partial(check_fields, kind),
            name,
            subject,
            conditions,
            seconds_of(wait_timeout),
        )
        if session.output.is_table:
            met = (
                "does not exist at this controller"
                if DELETE in conditions
                else f"meets {', '.join(conditions)}"
            )
            session.output.line(f"{subject} {met}")
        else:
            session.output.document({"name": name, "conditions": list(conditions)})

    help = (
        f"Wait until {kind.with_article} meets a condition.\n\n"
        "Only a current answer counts: while its controller is out of reach, the state is unknown and the wait goes"
        " on. Exit code 7: the time is over."
    )
    syntax = (
        syntax or "FIELD=VALUE or FIELD!=VALUE, with a field of -o yaml such as spec.labels.site"
    )
    condition = option(
        "--for CONDITION",
        f"{syntax}; or `delete`. Repeatable; all must hold.",
        "conditions",
        multiple=True,
        required=True,
    )
    parameters = (kind.argument, condition, options.wait_timeout_option("5m"))
    kind.add_command(verbs.wait, run, help, f"{kind.example} --for {example}", *parameters)


def _wait(
    session: Session,
    context: Context,
    check: Check,
    name: str,
    subject: str,
    conditions: Sequence[str],
    timeout_s: float,
) -> None:
    """Returns when the conditions are met. Raises `WaitedTooLong`, `BadInput` and `Refused`."""
    deadline_s = time.monotonic() + timeout_s
    for_deletion = DELETE in conditions
    reported = ""
    with Client(context) as client:
        while True:
            try:
                unmet = check(client, name, () if for_deletion else conditions)
                unmet = unmet or ("it exists" if for_deletion else "")
            except Refused as refused:
                if refused.code is StatusCode.NOT_FOUND:
                    unmet = "" if for_deletion else "the controller does not know it"
                elif refused.code in _UNKNOWN:
                    unmet = f"its state is unknown: {refused.message}"
                else:
                    raise
            if not unmet:
                return
            if (remaining_s := deadline_s - time.monotonic()) <= 0:
                raise WaitedTooLong(
                    f"stopped waiting for {subject} after {format_duration(timeout_s)}: {unmet}",
                    "repeat it with a longer --wait-timeout",
                )
            # What follows the colon can contain an age, which changes every time.
            if (state := unmet.partition(":")[0]) != reported:
                session.output.note(f"waiting for {subject}: {unmet}")
                reported = state
            time.sleep(min(POLL_INTERVAL_S, remaining_s))


class _Comparison:
    """FIELD=VALUE or FIELD!=VALUE. Raises `BadInput` if the message has no such field, or its enum no such value."""

    def __init__(self, descriptor: Any, text: str) -> None:
        left, equals, self._value = (part.strip() for part in text.partition("="))
        self._negated, self._path = left.endswith("!"), left.removesuffix("!").strip()
        if not equals:
            raise BadInput(
                f"{text!r} is not a condition", "write FIELD=VALUE, FIELD!=VALUE or delete"
            )
        self._fields: list[Any] = []
        self._map_key: str | None = None
        rest = self._path
        while descriptor is not None:
            name, _, rest = rest.partition(".")
            field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(
                name
            )
            if field is None:
                raise BadInput(
                    f"{self._path} is not a field with a single value",
                    f"{descriptor.name} has these fields: {', '.join(descriptor.fields_by_name)}",
                )
            self._fields.append(field)
            descriptor = field.message_type
            if descriptor is not None and descriptor.GetOptions().map_entry and rest:
                self._map_key = rest
                return
            if field.is_repeated or (descriptor is None and rest):
                raise BadInput(
                    f"{self._path} is not a field with a single value", "name another field"
                )
        if field.enum_type is not None or field.type == field.TYPE_BOOL:
            self._value = self._choice(field.enum_type)

    def _choice(self, enum: Any) -> str:
        """Returns the value as `mismatch` writes it. `enum` is None for a flag."""
        choices = {"true": "true", "false": "false"}
        if enum is not None:
            names = {each.name: enum_name(enum, each.number) for each in enum.values if each.number}
            choices = {
                options.to_kebab_case(form): short
                for full, short in names.items()
                for form in (full, short)
            }
        if options.to_kebab_case(self._value) not in choices:
            known = ", ".join(dict.fromkeys(choices.values()))
            raise BadInput(f"{self._path} is never {self._value!r}", f"use one of {known}")
        return choices[options.to_kebab_case(self._value)]

    def mismatch(self, resource: Any) -> str:
        """Returns what the field is instead, or "" if it is as wanted. A field without a value matches neither way."""
        value = resource
        for field in self._fields:
            if field.has_presence and not value.HasField(field.name):
                return f"{self._path} is unknown"
            value = getattr(value, field.name)
        if self._map_key is not None:
            value = value.get(self._map_key, "")
        elif field.enum_type is not None:
            value = enum_name(field.enum_type, value)
        text = (
            str(value).lower()
            if isinstance(value, bool)
            else str(value).removesuffix(".0" if isinstance(value, float) else "")
        )
        if not text:
            return f"{self._path} has no value"
        return f"{self._path} is {text}" if (text == self._value) == self._negated else ""
