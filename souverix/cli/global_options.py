"""The options that every verb accepts, before or after its name."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection
from enum import StrEnum
from functools import cache
from typing import Any

import click
from click.core import ParameterSource

_SETTINGS = "souverixctl.settings"


class Format(StrEnum):
    """The output formats."""

    TABLE = "table"
    WIDE = "wide"
    NAME = "name"
    CSV = "csv"
    JSON = "json"
    YAML = "yaml"


#: The formats that only commands with `format_option` have.
LIST_FORMATS = (Format.NAME, Format.CSV)


def settings_of(context: click.Context) -> ChainMap[str, Any]:
    """Returns the global options of the run: those that were typed, then those from the environment."""
    settings: ChainMap[str, Any] = context.meta.setdefault(_SETTINGS, ChainMap({}, {}))
    return settings


def _remember(context: click.Context, option: click.Parameter, value: Any) -> None:
    if option.name and value not in (None, False):
        source = context.get_parameter_source(option.name)
        key = option.name.removeprefix("own_")
        settings_of(context).maps[source is ParameterSource.ENVIRONMENT][key] = value


def complete_context(context: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
    """Click's `shell_complete` for the names of contexts."""
    # Not at the top: the client loads gRPC.
    from souverix.client import BadInput
    from souverix.client.contexts import ContextsFile

    try:
        return [name for name in ContextsFile.read().contexts if name.startswith(typed)]
    except BadInput:
        return []


def format_option(formats: Collection[Format] = LIST_FORMATS) -> Callable[[Any], Any]:
    """Returns -o for a command that has these of the `LIST_FORMATS`."""
    choices = [each.value for each in Format if each in formats or each not in LIST_FORMATS]
    return click.option(
        "-o",
        "--output",
        type=click.Choice(choices),
        expose_value=False,
        callback=_remember,
        help="Output format. Default: table, which fits the terminal.",
    )


# The options that every verb accepts. Those with a value can also be set in the environment, as SOUVERIX_SERVER.
_GLOBAL_OPTIONS = {
    "--server HOST:PORT[,HOST:PORT]": "Controllers to ask, in order. If one does not answer or is not the leader, the"
    " next one is tried. Default: those of the default context.",
    "--context NAME": "Servers and credentials with this name (see `config`). They override the other environment"
    " variables, and the other options override them.",
    "--output FORMAT": "Output format. table, the default, fits the terminal, and wide has all columns. json and yaml"
    " show the replies in protobuf's JSON mapping. Lists also have name and csv.",
    "--principal KIND:NAME": "The caller's name, such as user:alice. Default: user: and the login name.",
    "--tls DIR": "Use mutual TLS, with identity.pem and roots.pem from this directory, as `pki issue` creates them."
    " Default: no TLS, on this host only.",
    "--cert FILE": "Certificate chain. Use it with --key and --ca, instead of --tls.",
    "--key FILE": "Private key of the certificate.",
    "--ca FILE": "Trusted roots. With --ca alone, only the server proves its identity.",
    "--token-file FILE": "File with the token of an OpenID provider, instead of a certificate. Use it with --ca, and"
    " with the controller's listen.user_address as --server. The file is read at each call, so that a renewed token"
    " is used.",
    "--server-name NAME": "DNS name that the server must prove, such as region-a.global.fleet.example. Default: the"
    " host in --server.",
    "--timeout DURATION": "Longest wait until an answer begins, such as 30s. What a slow link needs is added. Watches,"
    " waits and verifications have no such limit. Default: 10s.",
    "--traceparent CONTEXT": 'The trace to which the calls belong, as a W3C traceparent. "new" starts a trace and'
    " prints its id. Default: none.",
    "--otlp-endpoint URL": "Where to send a span for this run, the first one of its trace, such as"
    " http://127.0.0.1:4317. Default: nowhere.",
    "--current": "Refuse reads whose answer may be old: the replica is cut off from its log, the domain is out of"
    " reach, or the answer depends on policies of such a domain. Default: such reads are answered, with the age of the"
    " answer.",
    "--no-color": "No colours. The environment variable NO_COLOR does the same.",
}


@cache
def global_options(*, hidden: bool) -> list[click.Parameter]:
    """Returns the options that every verb accepts. Only the program's own help lists them."""
    options: list[click.Parameter] = []
    for usage, text in _GLOBAL_OPTIONS.items():
        name, _, value = usage.partition(" ")
        variable = "SOUVERIX_" + name[2:].replace("-", "_").upper()
        attributes: dict[str, Any] = {"metavar": value} if value else {"is_flag": True}
        if value and not hidden:
            # Only the program reads the environment. A verb must not override an option with it.
            variable = {"SOUVERIX_TRACEPARENT": "TRACEPARENT"}.get(variable, variable)
            attributes |= {"envvar": variable, "show_envvar": True}
        if name == "--output":
            # Eager, so that --version knows it.
            attributes |= {"type": click.Choice([each.value for each in Format]), "is_eager": True}
        if name == "--context":
            attributes["shell_complete"] = complete_context
        names = ["-o", name] if name == "--output" else [name]
        if name == "--principal":
            # Click gives options of one name the same value, and verbs fill fields called `principal`.
            names.append("own_principal")
        options.append(
            click.Option(
                names,
                expose_value=False,
                callback=_remember,
                hidden=hidden,
                help=text,
                **attributes,
            )
        )
    return options
