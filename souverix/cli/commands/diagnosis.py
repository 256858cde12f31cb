"""`souverixctl doctor` and `souverixctl support-bundle`, which diagnose connection and access problems."""

import os
from dataclasses import asdict
from pathlib import Path

import click

from souverix.cli.exit_codes import ExitCode
from souverix.cli.options import to_kebab_case
from souverix.cli.output.output import as_document as message_as_document
from souverix.cli.session import Session, Verb
from souverix.client import Context
from souverix.client.errors import ClientError
from souverix.client.pin_files import ContextVerifier
from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding, as_document, as_text, first_failure
from souverix.diagnosis.options import out_option
from souverix.diagnosis.redaction import Redaction
from souverix.diagnosis.steps import Answer, Destination
from souverix.diagnosis.support_bundle import write_bundle
from souverix.diagnosis.walk import diagnose_destination
from souverix.formatting import enum_field_name
from souverix.trust.channels import ClientTls
from souverix.v1 import controller_pb2


@click.command(cls=Verb)
def doctor(session: Session) -> None:
    """Diagnose problems connecting to a controller.

    Checks name resolution, routing, proxy, TLS, clock, identity and roles for each server address. If a check fails,
    prints the first problem with a suggested fix and exits with an error. --timeout applies to each check.

    \b
    souverixctl doctor
    souverixctl doctor --context region-a -o json
    """
    findings = _run_checks(session.context)
    if session.output.is_table:
        click.echo(as_text(findings))
    else:
        session.output.document(as_document(findings))
    if first_failure(findings) is not None:
        raise click.exceptions.Exit(ExitCode.FAILED)


@click.command("support-bundle", cls=Verb)
@out_option
def support_bundle(session: Session, out: Path | None) -> None:
    """Collect diagnostics into an archive, with secrets redacted.

    The archive contains your context, the `doctor` results, version information, and the controller's status and links
    if you have permission to read them. The controller and agent binaries have the same command, which also collects
    their configuration and logs.

    \b
    souverixctl support-bundle --out support.tar.gz
    """
    context, redaction = session.context, Redaction()
    findings = _run_checks(context)
    redaction.add_environment(os.environ)
    redaction.add_files(map(Path, filter(None, (context.token_file, context.tls_files()[1]))))
    settings = redaction.redact_settings(Context, asdict(context))
    status: dict[str, object] = {}
    try:
        if first_failure(findings) is None:
            call = session.connection.call
            status["replica"] = message_as_document(call(controller_pb2.GetStatusRequest()))
            status["links"] = message_as_document(call(controller_pb2.ListPeersRequest()))
    except ClientError as error:
        status["error"] = error.message
    bundle_path = write_bundle(out, redaction, settings=settings, status=status, findings=findings)
    session.output.line(str(bundle_path))


def _run_checks(context: Context) -> list[Finding]:
    """Runs the connection checks for a context. Raises `BadInput` if the context itself is invalid."""
    settings_finding = Finding(CheckStep.SETTINGS, CheckOutcome.OK, f"server {context.server}")
    return [settings_finding, *diagnose_destination(_build_destination(context), os.environ, context.timeout_s)]


def _build_destination(context: Context) -> Destination:
    """Builds the target of the connection checks. Raises `BadInput` if the context is invalid."""
    addresses, tls = context.addresses(), None
    if (material := context.credentials()) is not None:
        roots, key, chain = material.roots_pem, material.key_pem, material.chain_pem
        verifier = ContextVerifier(context, material)
        tls = ClientTls(roots, context.server_name or None, key, chain, verifier=verifier)
    return Destination(
        name="controller",
        setting="the context (souverixctl config set-context), or in --server and --server-name",
        addresses=tuple(addresses),
        tls=tls,
        renewal="sign in to your identity provider again"
        if context.token_file
        else "get a new certificate: ask a fleet-admin for a join token and run `souverixctl auth join`",
        check_role=_check_role,
        metadata=context.metadata(),
    )


def _check_role(identity: Answer) -> Finding:
    """Checks that the caller has at least one role on the controller, unless RBAC is disabled."""
    if not identity.enforced:
        return Finding(CheckStep.ROLE, CheckOutcome.OK, "RBAC is disabled on this controller")
    if not identity.grants:
        fix = (
            "ask an administrator to run: souverixctl create role-binding DOMAIN --role ROLE --member "
            f"{identity.principal}"
        )
        return Finding(
            CheckStep.ROLE, CheckOutcome.FAILED, f"{identity.principal} has no roles on this controller", fix
        )
    roles = (f"{to_kebab_case(enum_field_name(grant, 'role'))} of {grant.domain}" for grant in identity.grants)
    return Finding(CheckStep.ROLE, CheckOutcome.OK, ", ".join(roles))
