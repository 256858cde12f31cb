"""Commands for the two ways to suppress a vulnerability: signed VEX documents and operator exemptions."""

import gzip
from collections.abc import Sequence
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.supply.artifacts import extract_signature, read_certificates, read_file
from souverix.cli.output.table import Minor
from souverix.cli.output.times import time_in
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import scoped_id
from souverix.cli.session import Session
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import vex_pb2


def _format_problems(document: vex_pb2.VexDocument) -> str:
    if document.problem:
        return f"the document has no effect: {document.problem}"
    counts = {
        "whose product has no package URL, digest or known CPE": document.unidentified_count,
        "dated in the future": document.postdated_count,
    }
    problems = [f"ignored {format_count(count, 'statement')} {cause}" for cause, count in counts.items() if count]
    if not document.HasField("matches_findings"):
        problems.append("no matching finding so far; feeds or SBOMs are missing or still being processed")
    elif not document.matches_findings:
        problems.append("no statement matches a finding; compare the document's products with the SBOMs")
    return "; ".join(problems)


def _format_scope(exemption: vex_pb2.Exemption) -> str:
    spec = exemption.spec
    product = "hosts" if spec.hosts_only else spec.component
    return " in ".join(filter(None, (spec.purl, product))) or "all software"


def _format_unknown_id_warning(exemption: vex_pb2.Exemption) -> str:
    if not exemption.not_in_feeds:
        return ""
    return (
        f"{exemption.spec.vulnerability} is not in any feed on this controller, so the exemption has "
        "no effect yet; check the ID with `souverixctl get vulnerabilities`"
    )


VEX_DOCUMENTS = Resource(
    message=vex_pb2.VexDocument,
    noun="VEX document",
    plural="VEX documents",
    word="vex-document",
    names="domains/*/vex-documents/*",
    example="global/gateway-2026-03",
    columns={
        "DOCUMENT": scoped_id,
        Minor("FORMAT"): "format",
        "STATEMENTS": "statement_count",
        "SIGNED BY": "signers",
        Minor("AGE"): "update_time",
        "PROBLEM": _format_problems,
    },
    warning=lambda document, option_values: _format_problems(document),
)
VEX_DOCUMENTS.add_get("The PROBLEM column explains why a document or some of its statements are ignored.")
VEX_DOCUMENTS.add_describe()
VEX_DOCUMENTS.add_delete("After deletion, any statements that this document superseded take effect again.")


@verbs.create.command("vex-document")
@VEX_DOCUMENTS.argument
@click.argument("content", metavar="FILE", type=read_file)
@option(
    "--signature FILE",
    "The document's signature: `openssl dgst -sha256 -sign` output (raw or base64) or a `cosign "
    "sign-blob` bundle. Not needed if FILE is an attestation.",
    type=read_file,
)
@option("--certificates FILE", "The signer's certificates, in PEM format.", type=read_certificates)
@options.write_options
def create_vex_document(
    session: Session,
    name: str,
    content: bytes,
    signature: bytes | None,
    certificates: Sequence[bytes] | None,
    **option_values: Any,
) -> None:
    """Add a signed VEX document, which states whether vulnerabilities affect a product.

    FILE is an OpenVEX, CycloneDX or CSAF JSON document, or an attestation that contains one. It applies to the domain
    and its subdomains as long as the domain's supply policy trusts its signer for SIGNER_USE_VEX. If several statements
    cover the same vulnerability and product, the latest takes precedence.

    \b
    souverixctl create vex-document global/gateway-2026-03 vex.json --signature vex.sig
    """
    _, domain, _, document_id = name.split("/")
    spec = vex_pb2.VexDocumentSpec(
        content=gzip.compress(content, mtime=0),
        signature=extract_signature(signature or b""),
        certificates=certificates,
    )
    request = vex_pb2.CreateVexDocumentRequest(domain=domain, document_id=document_id, spec=spec)
    VEX_DOCUMENTS.present_write(session, send(session, request, option_values), name, "created", option_values)


EXEMPTIONS = Resource(
    message=vex_pb2.Exemption,
    noun="exemption",
    plural="exemptions",
    names="domains/*/exemptions/*",
    example="region-a/log4shell",
    columns={
        "EXEMPTION": scoped_id,
        "VULNERABILITY": "spec.vulnerability",
        "SCOPE": _format_scope,
        "STATE": lambda exemption: "expired" if exemption.expired else "active",
        "EXPIRES": "spec.expire_time",
        Minor("BY"): "update_principal",
        "REASON": "spec.reason",
    },
    spec_options=(
        option("--vulnerability ID", "The vulnerability to suppress, such as CVE-2021-44228."),
        option("--reason TEXT", "Why the vulnerability requires no action."),
        option(
            "--duration DURATION",
            "Time until the exemption expires, such as 30d. Maximum: 366d.",
            "expire_time",
            type=time_in,
        ),
        option("--component NAME", "Limit the exemption to this component's releases."),
        option("--hosts-only", "Limit the exemption to host packages.", default=None),
        option("--purl PURL", "Limit the exemption to this package, such as pkg:deb/debian/libssl3."),
    ),
    warning=lambda exemption, option_values: _format_unknown_id_warning(exemption),
)
EXEMPTIONS.add_get("An exemption suppresses a vulnerability in a domain and its subdomains until it expires.")
EXEMPTIONS.add_describe()
EXEMPTIONS.add_create("--vulnerability CVE-2021-44228 --reason 'lookups disabled' --duration 30d")
EXEMPTIONS.add_set("--duration 14d --reason 'fix is being tested'")
EXEMPTIONS.add_delete("After deletion, the vulnerability is no longer suppressed.")
