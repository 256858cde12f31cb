"""Global options, which may appear before or after the command name."""

from collections import ChainMap
from collections.abc import Callable, Collection
from enum import StrEnum
from functools import cache
from typing import Any

import click
from click.core import ParameterSource

# Imported lazily because the client loads gRPC.
lazy from souverix.client import BadInput
lazy from souverix.client.contexts import ContextsFile

_SETTINGS = "souverixctl.settings"


class Format(StrEnum):
    """The output formats."""

    TABLE = "table"
    WIDE = "wide"
    NAME = "name"
    CSV = "csv"
    JSON = "json"
    YAML = "yaml"


#: Formats that are available only in commands with `format_option`.
LIST_FORMATS = (Format.NAME, Format.CSV)


def get_global_settings(context: click.Context) -> ChainMap[str, Any]:
    """Returns the global option values. Command-line values take precedence over environment variables."""
    settings: ChainMap[str, Any] = context.meta.setdefault(_SETTINGS, ChainMap({}, {}))
    return settings


def _store_option(context: click.Context, option: click.Parameter, value: Any) -> None:
    """Records a global option's value, keeping command-line values separate from environment values."""
    if option.name and value not in (None, False):
        source = context.get_parameter_source(option.name)
        key = option.name.removeprefix("own_")
        get_global_settings(context).maps[source is ParameterSource.ENVIRONMENT][key] = value


def complete_context(context: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Completes context names. This is a click `shell_complete` callback."""
    try:
        return [name for name in ContextsFile.read().contexts if name.startswith(incomplete)]
    except BadInput:
        return []


def format_option(formats: Collection[Format] = LIST_FORMATS) -> Callable[[Any], Any]:
    """Returns a -o option that accepts the standard formats plus the given subset of `LIST_FORMATS`."""
    choices = [choice.value for choice in Format if choice in formats or choice not in LIST_FORMATS]
    return click.option(
        "-o",
        "--output",
        type=click.Choice(choices),
        expose_value=False,
        callback=_store_option,
        help="Output format. Default: table, sized to fit the terminal.",
    )


# Options that take a value can also be set with an environment variable, such as SOUVERIX_SERVER.
_GLOBAL_OPTIONS = {
    "--server HOST:PORT[,HOST:PORT]": (
        "Controller addresses, tried in order. If one is unreachable or is not the leader, the next is "
        "used. Default: the addresses in the default context."
    ),
    "--context NAME": (
        "Name of the context (servers and credentials) to use; see `config`. Its settings override "
        "environment variables, but not command-line options."
    ),
    "--output FORMAT": (
        "Output format: table (the default, sized to fit the terminal), wide (all columns), json or yaml "
        "(the API response in protobuf's JSON mapping). List commands also support name and csv."
    ),
    "--principal KIND:NAME": "Caller identity, such as user:alice. Default: user:<login name>.",
    "--tls DIR": (
        "Directory with identity.pem and roots.pem for mTLS, as created by `pki issue`. Default: no TLS, "
        "which is allowed only for local connections."
    ),
    "--cert FILE": "Client certificate chain. Use with --key and --ca instead of --tls.",
    "--key FILE": "Private key for the client certificate.",
    "--ca FILE": "Trusted root CA certificates. With --ca alone, only the server is authenticated.",
    "--token-file FILE": (
        "File with an OIDC token to use instead of a client certificate. Use with --ca, and set --server "
        "to the controller's listen.user_address. The file is reread for every request to pick up "
        "refreshed tokens."
    ),
    "--server-name NAME": (
        "DNS name to verify in the server certificate, such as region-a.global.fleet.example. Default: "
        "the host in --server."
    ),
    "--restore-proof PROOF": (
        "Output of `souverix-controller restore --print-proof`. A restored controller requires it to "
        "grant access or to confirm its membership."
    ),
    "--timeout DURATION": (
        "How long to wait for a response to start, such as 30s. Extended automatically on slow links. "
        "Does not apply to watches, waits or verification. Default: 10s."
    ),
    "--traceparent CONTEXT": (
        'W3C traceparent to attach to requests, or "new" to start a trace and print its ID. Default: none.'
    ),
    "--otlp-endpoint URL": (
        "OTLP endpoint to export this command's span to, such as http://127.0.0.1:4317. Default: no export."
    ),
    "--current": (
        "Fail instead of returning data that may be stale. Data may be stale if the replica cannot "
        "reach its event log, the queried domain, or an ancestor of that domain. By default, "
        "stale reads succeed and report the age of the data."
    ),
    "--allow-version-skew": "Make a change even if older controllers will not understand it. The override is audited.",
    "--no-color": "Disable coloured output. Equivalent to setting NO_COLOR.",
}


@cache
def global_options(*, hidden: bool) -> list[click.Parameter]:
    """Returns the global options. They are `hidden` everywhere except in the top-level help."""
    options: list[click.Parameter] = []
    for usage, text in _GLOBAL_OPTIONS.items():
        name, _, value = usage.partition(" ")
        variable = "SOUVERIX_" + name[2:].replace("-", "_").upper()
        attributes: dict[str, Any] = {"metavar": value} if value else {"is_flag": True}
        if value and not hidden:
            # Only the root command reads the environment. Otherwise a subcommand would override an explicit option.
            variable = {"SOUVERIX_TRACEPARENT": "TRACEPARENT"}.get(variable, variable)
            attributes |= {"envvar": variable, "show_envvar": True}
        if name == "--output":
            # Eager, so that it is parsed before --version runs.
            attributes |= {"type": click.Choice([choice.value for choice in Format]), "is_eager": True}
        if name == "--context":
            attributes["shell_complete"] = complete_context
        names = ["-o", name] if name == "--output" else [name]
        if name == "--principal":
            # Use a distinct name, because click would share the value with a subcommand's `principal` parameter.
            names.append("own_principal")
        options.append(
            click.Option(names, expose_value=False, callback=_store_option, hidden=hidden, help=text, **attributes)
        )
    return options
