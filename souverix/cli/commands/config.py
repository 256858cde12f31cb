"""`souverixctl config`, which manages contexts. A context is a controller address with credentials."""

import os
import shlex
import stat
from collections import ChainMap
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click
import tomlkit

from souverix.cli.connection import Connection, client_context
from souverix.cli.global_options import complete_context, format_option
from souverix.cli.output.table import Key, Minor, Wide
from souverix.cli.session import Session, Verbs
from souverix.client import ApiError, Context
from souverix.client.contexts import ContextsFile, get_active_context_name
from souverix.client.errors import BadInput
from souverix.client.pin_files import find_context_pins
from souverix.files import write_durably
from souverix.inputs.text import decode_text
from souverix.settings.options import option
from souverix.v1 import access_pb2, controller_pb2, domain_pb2

# Imported lazily, because `cryptography` takes longer to load than the other commands take to run.
lazy from souverix.trust.certificates import find_trust_domain, parse_pem
lazy from souverix.trust.identity import get_domain_dns_name

#: The context fields that contain file paths.
_PATH_FIELDS = ("tls", "cert", "key", "ca", "token_file")
_COLUMNS: dict[str, str] = {
    "SERVER": "server",
    Minor("PRINCIPAL"): "principal",
    Minor("TLS"): "tls",
    **{Wide(field.replace("_", " ").upper()): field for field in (*_PATH_FIELDS[1:], "server_name")},
}

group = Verbs(
    "config",
    help="Manage contexts (controller addresses and credentials).\n\n"
    "Contexts are stored in ~/.config/souverix/contexts.toml, or in the file specified by "
    "SOUVERIX_CONTEXTS. The Python client reads the same file.\n\n"
    "\b\n"
    "souverixctl config get-contexts\n"
    "souverixctl config use-context region-a",
)
_context_argument = click.argument("name", metavar="CONTEXT", shell_complete=complete_context)


@group.command("get-contexts")
@format_option()
def get_contexts(session: Session) -> None:
    """List contexts. An asterisk marks the current context.

    \b
    souverixctl config get-contexts
    """
    file = ContextsFile.read()
    current_name = get_active_context_name(session.context_name)
    if not session.output.is_table:
        session.output.document({"current": current_name, "contexts": file.contexts})
        return
    blank_marker = "" if session.output.rows_only else " "  # A table shows an empty cell as "-".
    rows = [
        ["*" if name == current_name else blank_marker, name, *(fields.get(field, "") for field in _COLUMNS.values())]
        for name, fields in file.contexts.items()
    ]
    session.output.table(("CURRENT", Key("NAME"), *_COLUMNS), rows, f"no contexts in {file.path}")


@group.command("current-context")
def current_context(session: Session) -> None:
    """Print the name of the current context.

    \b
    souverixctl config current-context
    """
    file = ContextsFile.read()
    name = get_active_context_name(session.context_name)
    if not name:
        cause = "SOUVERIX_SERVER is set" if file.default else file.describe_missing("default")
        raise BadInput(f"no current context: {cause}", "see `souverixctl config use-context --help`")
    file.get_fields(name)
    _print_result(session, name, name)


@group.command("env")
def env(session: Session) -> None:
    """Print shell commands that export a context's settings for grpcurl and other gRPC clients.

    ADDR is the controller's address, CERTS is the directory with identity.pem and roots.pem, and SERVER_NAME is the
    name to verify in the controller's certificate. A variable that does not apply to the context is empty.

    If the context has several addresses, the command connects to find the leader. If the context has no server name,
    the command connects to check the settings. A certificate that is valid for the address, which is usual only for an
    IP address, then supplies the name. Otherwise, the command fails and shows the name to pass in --server-name.

    To select a replica, pass both --context and --server. On its own, --server ignores the default context.

    \b
    souverixctl config env --context region-a
    souverixctl config env --context region-a --server c2.region-a.example:7443
    eval "$(souverixctl config env)"
    """
    context = session.context
    addresses = context.addresses()
    context.credentials()  # Rejects unusable TLS settings, even if the command does not connect.
    server_name = context.server_name or _fetch_server_name(session)
    variables = {
        "ADDR": _find_leader_address(session) if len(addresses) > 1 else addresses[0],
        "CERTS": os.path.abspath(context.tls) if context.tls else "",
        "SERVER_NAME": server_name,
    }
    if not context.tls:
        session.output.warn(_explain_missing_directory(context))
    if not session.output.is_table:
        session.output.document(variables)
        return
    for name, value in variables.items():
        # `Output.line` would escape unprintable characters, which changes the value.
        click.echo(f"export {name}={shlex.quote(value)}")


def _fetch_server_name(session: Session) -> str:
    """Connects, and returns the name of the domain that the context is pinned to, or an empty string without TLS.

    Raises `ApiError`, for example if the server requires TLS and the context has none.
    """
    session.connection.call(access_pb2.WhoAmIRequest())
    if session.context.credentials() is None:
        return ""
    pin_file, server = find_context_pins(session.context)
    return pin_file.read().anchors[server].server_name


def _find_leader_address(session: Session) -> str:
    """Returns the leader's address. If that is unknown, warns and returns the last replica that accepted a connection.

    A failure is not fatal, because a controller without a leader is a reason to inspect its replicas.
    """
    try:
        session.connection.call(controller_pb2.ListControllersRequest())  # Standbys reject this read.
    except ApiError as error:
        session.output.warn(f"failed to find the leader, so ADDR may be a standby or unreachable: {error.message}")
    return session.connection.address


def _explain_missing_directory(context: Context) -> str:
    """Returns the grpcurl options that replace CERTS for a context without a TLS directory."""
    if not context.ca:
        return "CERTS and SERVER_NAME are empty, because the context does not use TLS; run grpcurl with -plaintext"
    options = ["-cacert", context.ca]
    if context.cert:
        options += ["-cert", context.cert, "-key", context.key]
    hint = f"run grpcurl with {shlex.join(options)}"
    if context.token_file:
        hint += f", and send the token in {context.token_file} in the authorization header"
    return f"CERTS is empty, because the context has no TLS directory; {hint}"


@group.command("use-context")
@_context_argument
def use_context(session: Session, name: str) -> None:
    """Set the default context. --context, SOUVERIX_CONTEXT and SOUVERIX_SERVER override the default.

    \b
    souverixctl config use-context region-a
    """
    file = ContextsFile.read()
    file.get_fields(name)
    with _edit_contexts_file(file) as document:
        document["default"] = name
    _print_result(session, name, f"default context set to {name}")
    if get_active_context_name() != name:
        session.output.warn(
            "SOUVERIX_CONTEXT or SOUVERIX_SERVER overrides the default context in this shell; unset both to use it"
        )


@group.command("set-context")
@_context_argument
@option("--domain DOMAIN", "Derive --server-name for this domain's controller through an existing context.")
def set_context(session: Session, name: str, domain: str | None) -> None:
    """Create or update a context. The first context that you create becomes the default.

    A context stores the values of --server, --principal, --tls, --cert, --key, --ca, --token-file, --server-name,
    --timeout and --current. Pass an empty value to remove a field.

    With --domain, the command looks up the domain through the current context, or the one in --context. It takes only
    the server name from there, so pass the new context's address and credentials too.

    \b
    souverixctl config set-context global --server hq.fleet.example:7443 --server-name global.fleet.example --tls keys
    souverixctl config set-context zone-1 --server zone-1.fleet.example:7443 --domain zone-1 --tls keys
    """
    changes = session.context_fields
    if domain:
        if "server_name" in changes:
            raise BadInput("--domain and --server-name are mutually exclusive")
        changes["server_name"] = _derive_server_name(session, domain)
    if not name or not changes:
        raise BadInput(
            "a context name and at least one field are required", "set a field with an option such as --server"
        )
    changes |= {field: os.path.abspath(changes[field]) for field in _PATH_FIELDS if changes.get(field)}
    is_new = name not in ContextsFile.read().contexts
    save_context(name, changes)
    suffix = f" with server name {changes['server_name']}" if domain else ""
    _print_result(session, name, f"context {name} {'created' if is_new else 'changed'}{suffix}")


def _derive_server_name(session: Session, domain_id: str) -> str:
    """Returns the server name of a domain's controller, using the selected context. Raises `BadInput`, `ApiError`."""
    source = get_active_context_name(session.context_name)
    if not source:
        raise BadInput("--domain needs an existing context", "select one with --context, or pass --server-name")
    # The connection options on the command line describe the new context, so they must not apply to this one.
    context = client_context(ChainMap({"context": source}))
    material = context.credentials()
    trust_domain = find_trust_domain(parse_pem(material.roots_pem)) if material else None
    if trust_domain is None:
        raise BadInput(
            f"context {source} does not trust a federation's CA, so the trust domain is unknown",
            "select another context with --context, or pass --server-name",
        )
    with Connection(context, session.output) as connection:
        domain = connection.call(domain_pb2.GetDomainRequest(name=f"domains/{domain_id}")).domain
    if not (domain.path and domain.authority.record.controller):
        raise BadInput(
            f"context {source} knows no controller of domain {domain_id}",
            "wait until the controller has joined, or pass the ancestor whose controller serves the domain",
        )
    return get_domain_dns_name(domain.path, trust_domain)


def save_context(name: str, changes: dict[str, Any]) -> None:
    """Creates or updates a context. An empty value removes the field. Raises `BadInput` or `OSError`."""
    file = ContextsFile.read()
    Context(**file.contexts.get(name, {}) | changes).addresses()
    with _edit_contexts_file(file) as document:
        if not file.contexts:
            document["default"] = name
        contexts = document.setdefault("contexts", tomlkit.table(is_super_table=True))
        fields = contexts.setdefault(name, {})
        for field, value in changes.items():
            if value == "":
                fields.pop(field, None)
            else:
                fields[field] = value


@group.command("delete-context")
@_context_argument
def delete_context(session: Session, name: str) -> None:
    """Delete a context. Its certificate and key files are not deleted.

    \b
    souverixctl config delete-context region-a
    """
    file = ContextsFile.read()
    file.get_fields(name)
    with _edit_contexts_file(file) as document:
        del document["contexts"][name]
        if file.default == name:
            del document["default"]
    _print_result(session, name, f"context {name} deleted")
    if file.default == name:
        session.output.warn("you deleted the default context; select another with `souverixctl config use-context`")


@contextmanager
def _edit_contexts_file(file: ContextsFile) -> Iterator[Any]:
    """Yields the contexts file as an editable TOML document, then saves it, preserving comments. Raises `OSError`."""
    path = file.path.resolve()
    document = tomlkit.parse(decode_text(path.read_bytes()) if path.exists() else "")
    is_private = not path.exists() or not path.stat().st_mode & stat.S_IROTH
    yield document
    path.parent.mkdir(parents=True, exist_ok=True)
    write_durably(path, tomlkit.dumps(document).encode(), private=is_private)


def _print_result(session: Session, name: str, message: str) -> None:
    if session.output.is_table:
        session.output.line(message)
    else:
        session.output.document({"context": name})
