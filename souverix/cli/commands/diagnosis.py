"""`doctor` and `support-bundle`: why this program does not reach a controller, or may not use it."""

from __future__ import annotations

import os
from dataclasses import asdict
from pathlib import Path

import click

from souverix.cli.exit_codes import ExitCode
from souverix.cli.options import plain
from souverix.cli.output.output import as_document as message_as_document
from souverix.cli.session import Session, Verb
from souverix.client import Context
from souverix.client.errors import ClientError
from souverix.diagnosis.findings import Finding, Outcome, Step, as_document, as_text, first_failure
from souverix.diagnosis.options import out_option
from souverix.diagnosis.redaction import Redaction
from souverix.diagnosis.steps import Answer, Destination
from souverix.diagnosis.support_bundle import write_bundle
from souverix.diagnosis.walk import walk
from souverix.formatting import enum_field_name
from souverix.trust.channels import ClientTls
from souverix.v1 import controller_pb2


@click.command(cls=Verb)
def doctor(session: Session) -> None:
    """Find out why a controller cannot be used.

    It goes along the path to each address: name, route, proxy, TLS, clock, identity and role. It names the first thing
    that is wrong, with its cure, and then fails. --timeout limits each step.

    \b
    souverixctl doctor
    souverixctl doctor --context region-a -o json
    """
    findings = _examine(session.context)
    if session.output.is_table:
        click.echo(as_text(findings))
    else:
        session.output.document(as_document(findings))
    if first_failure(findings) is not None:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command("support-bundle", cls=Verb)
@out_option
def support_bundle(session: Session, out: Path | None) -> None:
    """Write a file for helpers, without secrets.

    It has your context, the result of `doctor`, the controller's status and links as far as you may see them, and
    versions. Controllers and nodes have the same command, which adds their settings and logs.

    \b
    souverixctl support-bundle --out support.tar.gz
    """
    context, redaction = session.context, Redaction()
    findings = _examine(context)
    redaction.add_environment(os.environ)
    redaction.add_files(map(Path, filter(None, (context.token_file, context.tls_files()[1]))))
    settings = redaction.settings(Context, asdict(context))
    status: dict[str, object] = {}
    try:
        if first_failure(findings) is None:
            call = session.connection.call
            status["replica"] = message_as_document(call(controller_pb2.GetStatusRequest()))
            status["links"] = message_as_document(call(controller_pb2.ListPeersRequest()))
    except ClientError as error:
        status["error"] = error.message
    written = write_bundle(out, redaction, settings=settings, status=status, findings=findings)
    session.output.line(str(written))


def _examine(context: Context) -> list[Finding]:
    """Raises `BadInput` for an unusable context, which every command names with its cure."""
    settings = Finding(Step.SETTINGS, Outcome.OK, f"server {context.server}")
    return [settings, *walk(_destination(context), os.environ, context.timeout_s)]


def _destination(context: Context) -> Destination:
    """Raises `BadInput`."""
    addresses, tls = context.addresses(), None
    if context.credentials() is not None:
        chain, key, roots = (Path(f).read_bytes() if f else None for f in context.tls_files())
        tls = ClientTls(roots or b"", context.server_name or None, key, chain)
    return Destination(
        name="controller",
        setting="the context (souverixctl config set-context), or in --server and --server-name",
        addresses=tuple(addresses),
        tls=tls,
        renewal="sign in at your provider again"
        if context.token_file
        else "get a new certificate: ask a fleet-admin for a token, and give it to `souverixctl auth join`",
        check_role=_check_role,
        metadata=context.metadata(),
    )


def _check_role(answer: Answer) -> Finding:
    if not answer.enforced:
        return Finding(Step.ROLE, Outcome.OK, "this controller does not enforce roles")
    if not answer.grants:
        cure = f"ask for one: souverixctl create role-binding DOMAIN --role ROLE --member {answer.principal}"
        return Finding(Step.ROLE, Outcome.FAILED, f"{answer.principal} has no role here", cure)
    roles = (f"{plain(enum_field_name(each, 'role'))} of {each.domain}" for each in answer.grants)
    return Finding(Step.ROLE, Outcome.OK, ", ".join(roles))
