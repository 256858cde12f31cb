"""The state of one CLI invocation: global options, output, connection and trace.

The connection is opened on the first RPC.
"""

import sys
from collections import ChainMap
from contextlib import closing
from dataclasses import replace
from functools import cached_property
from typing import Any, Literal

import click

from souverix.cli import completion
from souverix.cli.connection import Connection, client_context, context_fields
from souverix.cli.data_age import DataAgeReporter
from souverix.cli.global_options import LIST_FORMATS, Format, get_global_settings, global_options
from souverix.cli.groups import Group
from souverix.cli.options import REASON, metadata_reason_option
from souverix.cli.output.output import Output
from souverix.client import ApiError, Context, audit_reason
from souverix.client.errors import BadInput
from souverix.client.time_fingerprint import time_fingerprint
from souverix.settings.commands import StrictCommand
from souverix.settings.declaration import from_table
from souverix.telemetry.context import new_trace, parse
from souverix.telemetry.port import NO_SPAN, NOOP_TELEMETRY, TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start

# The service name in traces.
SERVICE_NAME = "souverixctl"
# Value of --traceparent that starts a new trace.
NEW_TRACE = "new"


class Session:
    """The options, output and connection available to a command."""

    def __init__(self, settings: ChainMap[str, Any], verb: str = "souverixctl") -> None:
        self._settings = settings
        self._verb = verb
        self._telemetry = NOOP_TELEMETRY
        self._span = NO_SPAN
        #: The maximum number of nodes that the command affects, or None if unknown. Set by `confirm`.
        self.changed_node_count: int | None = 0
        self.output = Output(Format(settings.get("output", Format.TABLE)), color=not settings.get("no_color", False))

    @cached_property
    def connection(self) -> Connection:
        """The API client. Raises BadInput if the connection options are missing or invalid."""
        return Connection(self.context, self.output)

    @property
    def data_age(self) -> DataAgeReporter:
        """The reporter of the age of the command's data."""
        return self.connection.data_age

    @property
    def context(self) -> Context:
        """The server addresses and credentials. Raises BadInput."""
        return replace(
            client_context(self._settings),
            traceparent=self.trace,
            restore_proof=self._settings.get("restore_proof", ""),
            allow_version_skew=self._settings.get("allow_version_skew", False),
        )

    @property
    def context_name(self) -> str:
        """The value of --context, or empty."""
        return str(self._settings.maps[0].get("context", ""))

    @property
    def context_fields(self) -> dict[str, Any]:
        """The context fields that were set on the command line. Raises `BadInput` for an invalid --timeout."""
        return context_fields(self._settings)

    @cached_property
    def trace(self) -> str:
        """The traceparent attached to all RPCs, or an empty string. Raises BadInput."""
        traceparent = str(self._settings.get("traceparent") or "")
        parent_trace = parse(traceparent)
        if traceparent not in ("", NEW_TRACE) and not parent_trace:
            raise BadInput(
                f"invalid trace context {traceparent!r}",
                'use the W3C format 00-TRACE-SPAN-01, or "new" to start a trace',
            )
        endpoint = str(self._settings.get("otlp_endpoint") or "")
        trace = new_trace() if traceparent == NEW_TRACE and not endpoint else parent_trace
        if endpoint:
            trace = self._start_span(endpoint, parent_trace)
        if trace and not parent_trace:
            self.output.note(f"trace {trace.split('-')[1]}")
        return trace

    def _start_span(self, endpoint: str, parent: str) -> str:
        """Starts a span that covers the whole invocation. Raises BadInput."""
        try:
            settings = from_table(TelemetrySettings, {"endpoint": endpoint}, "--otlp-")
            self._telemetry = start(settings, SERVICE_NAME, {})
        except (ValueError, TelemetryUnavailable) as error:
            raise BadInput(str(error), "remove --otlp-endpoint") from error
        self._span = self._telemetry.span(self._verb, kind="CLIENT", parent=parent)
        return self._span.context

    def check_durability(self) -> None:
        """Raises WaitedTooLong if a write was not replicated to the --wait-durable domain before the timeout."""
        if "connection" in self.__dict__ and self.connection.late_write:
            raise self.connection.late_write

    def close(self) -> None:
        """Closes the connection, and exports the invocation's span if --otlp-endpoint is set."""
        if "connection" in self.__dict__:
            self.connection.close()
        error = sys.exception()
        if error is not None:
            self._span.set_error(type(error).__name__)
        self._span.end()
        self._telemetry.stop()


#: The verbs for which a blank selection is harmless, and selects everything.
_SHOWING_VERBS = frozenset({"describe", "get"})

#: The options that select what a command affects, by the kind of their value and by name.
_SELECTION_METAVARS = frozenset({"COMMAND", "DOMAIN", "FILTER", "MEMBER", "NODE", "SELECTOR", "TAG", "WAVE"})
_SELECTION_OPTIONS = frozenset({"--component", "--group", "--purl"})

#: The types of the options that become timestamps, and the key of their values, as typed, in a context's `meta`.
_TIME_TYPES = frozenset({"parse_time", "time_ago", "time_in"})
_TIME_INPUTS = "souverix.time_inputs"


def is_selection(parameter: click.Parameter) -> bool:
    """Returns whether a parameter selects what its command affects. All positional arguments do."""
    is_argument = isinstance(parameter, click.Argument)
    return is_argument or parameter.metavar in _SELECTION_METAVARS or parameter.opts[-1] in _SELECTION_OPTIONS


class Verb(StrictCommand):
    """A command that also accepts the global options. Its callback receives the session and the option values."""

    def __init__(self, *args: Any, **attributes: Any) -> None:
        attributes.setdefault("epilog", "See `souverixctl --help` for global options, duration syntax and exit codes.")
        super().__init__(*args, **attributes)
        flags = {flag for parameter in self.params for flag in parameter.opts}
        if "--dry-run" in flags and "--reason" not in flags:  # Every write accepts --reason.
            metadata_reason_option(self)
        output_type = next((option.type for option in self.params if option.name == "output"), None)
        self._list_formats = output_type.choices if isinstance(output_type, click.Choice) else ()
        for parameter in self.params:
            completion.add_by_metavar(parameter)
        shared_options = global_options(hidden=True)
        self.params = [
            *self.params,
            *(option for option in shared_options if not (output_type and option.name == "output")),
        ]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parses `args` into `ctx`. Raises `BadInput` for a blank selection, unless the command only shows data."""
        if not ctx.resilient_parsing and not (ctx.parent and ctx.parent.info_name in _SHOWING_VERBS):
            # The raw values are checked, because callbacks merge several options and drop the empty ones.
            values, _, _ = self.make_parser(ctx).parse_args(list(args))
            for parameter in filter(is_selection, self.params):
                value = values.get(str(parameter.name))
                texts = value if isinstance(value, list | tuple) else [value]
                if any(isinstance(text, str) and not text.strip() for text in texts):
                    name = parameter.opts[-1] if isinstance(parameter, click.Option) else "an argument"
                    raise BadInput(f"{name} is blank; nothing was changed", "specify a value, or omit it")
            ctx.meta[_TIME_INPUTS] = {
                option.name: text
                for option in self.params
                if option.type.name in _TIME_TYPES
                for text in (option.default, values.get(str(option.name)))
                if isinstance(text, str)
            }
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> None:
        """Runs the command.

        Raises `BadInput` for an unsupported output format, and `WaitedTooLong` if --wait-durable timed out.
        """
        format = get_global_settings(ctx).get("output")
        if format in LIST_FORMATS and format not in self._list_formats:
            raise BadInput(f"{ctx.command_path} does not support -o {format}", "use -o json")
        with closing(Session(get_global_settings(ctx), ctx.command_path)) as session:
            self.run(session, ctx, "command-line")
            session.check_durability()

    def run(self, session: Session, ctx: click.Context, client: Literal["command-line", "console"]) -> None:
        """Invokes the command's callback. `client` is recorded in the audit log. Raises `ClientError`."""
        callback: Any = self.callback
        try:
            with audit_reason(self._get_reason(ctx), client), time_fingerprint(ctx.meta.get(_TIME_INPUTS, {})):
                callback(session, **ctx.params)
        except ApiError as error:
            field = error.metadata.get("field", "").rpartition(".")[2]
            if error.outcome_unknown:
                raise
            for option in self.params:
                if field and str(option.name).rpartition("__")[2] == field:
                    error.next_step = f"correct the value of {option.opts[0]}"
            raise

    def _get_reason(self, ctx: click.Context) -> str:
        """Returns the value of --reason, whether or not the request has a field for it."""
        name = next((str(option.name) for option in self.params if "--reason" in option.opts), "")
        return str(ctx.params.get(name) or ctx.meta.get(REASON) or "")


class Verbs(Group):
    """A group of verbs."""

    command_class = Verb
    group_class = type
