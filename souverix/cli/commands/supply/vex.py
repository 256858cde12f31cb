"""What suppresses a vulnerability: signed VEX documents, and the exemptions of operators."""

from __future__ import annotations

import gzip
from collections.abc import Sequence
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.supply.artifacts import certificates_in, read_file, signature_in
from souverix.cli.output.table import Minor
from souverix.cli.output.times import time_in
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import scoped_id
from souverix.cli.session import Session
from souverix.formatting import counted
from souverix.settings.options import option
from souverix.v1 import vex_pb2


def _problems(document: vex_pb2.VexDocument) -> str:
    if document.problem:
        return f"it changes nothing: {document.problem}"
    counts = {
        "whose product has no package URL, digest or known CPE": document.unidentified_count,
        "dated in the future": document.postdated_count,
    }
    return "; ".join(
        f"not counted: {counted(count, 'statement')} {why}"
        for why, count in counts.items()
        if count
    )


def _scope(exemption: vex_pb2.Exemption) -> str:
    spec = exemption.spec
    product = "hosts" if spec.hosts_only else spec.component
    return " in ".join(filter(None, (spec.purl, product))) or "all software"


def _unknown_id(exemption: vex_pb2.Exemption) -> str:
    if not exemption.not_in_feeds:
        return ""
    return (
        f"no feed of this controller has {exemption.spec.vulnerability}, so nothing is suppressed here yet; "
        "compare the id with `souverixctl get vulnerabilities`"
    )


DOCUMENTS = Resource(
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
        "PROBLEM": _problems,
    },
    warning=lambda document, given: _problems(document),
)
DOCUMENTS.add_get("The table says which of them count.")
DOCUMENTS.add_describe()
DOCUMENTS.add_delete("Earlier statements of other documents then count again.")


@verbs.create.command("vex-document")
@DOCUMENTS.argument
@click.argument("content", metavar="FILE", type=read_file)
@option(
    "--signature FILE",
    "The signature of the document: raw or base64, as `openssl dgst -sha256 -sign` writes it, or in the bundle of"
    " `cosign sign-blob`. An attestation needs none.",
    type=read_file,
)
@option("--certificates FILE", "The signer's certificates in PEM.", type=certificates_in)
@options.write_options
def create_vex_document(
    session: Session,
    name: str,
    content: bytes,
    signature: bytes | None,
    certificates: Sequence[bytes] | None,
    **given: Any,
) -> None:
    """Declare a signed document that says which vulnerabilities affect a product.

    FILE is OpenVEX, CycloneDX or CSAF in JSON, or an attestation that contains one. It counts in the domain and below,
    while the domain's supply policy trusts its signer with SIGNER_USE_VEX. Of all statements about a vulnerability in a
    product, the latest counts.

    \b
    souverixctl create vex-document global/gateway-2026-03 vex.json --signature vex.sig
    """
    _, domain, _, id = name.split("/")
    spec = vex_pb2.VexDocumentSpec(
        content=gzip.compress(content, mtime=0),
        signature=signature_in(signature or b""),
        certificates=certificates,
    )
    request = vex_pb2.CreateVexDocumentRequest(domain=domain, document_id=id, spec=spec)
    DOCUMENTS.present_write(session, send(session, request, given), name, "created", given)


EXEMPTIONS = Resource(
    message=vex_pb2.Exemption,
    noun="exemption",
    plural="exemptions",
    names="domains/*/exemptions/*",
    example="region-a/log4shell",
    columns={
        "EXEMPTION": scoped_id,
        "VULNERABILITY": "spec.vulnerability",
        "FOR": _scope,
        "STATE": lambda exemption: "ended" if exemption.expired else "in force",
        "UNTIL": "spec.expire_time",
        Minor("BY"): "update_principal",
        "REASON": "spec.reason",
    },
    spec_options=(
        option("--vulnerability ID", "The vulnerability to suppress, such as CVE-2021-44228."),
        option("--reason TEXT", "Why it needs no action."),
        option(
            "--duration DURATION",
            "How long from now, such as 30d. At most 366d.",
            "expire_time",
            type=time_in,
        ),
        option("--component NAME", "Only in the releases of this component."),
        option("--hosts-only", "Only in the packages of hosts.", default=None),
        option("--purl PURL", "Only in this package, such as pkg:deb/debian/libssl3."),
    ),
    warning=lambda exemption, given: _unknown_id(exemption),
)
EXEMPTIONS.add_get("Each suppresses a vulnerability in its domain and below, until it ends.")
EXEMPTIONS.add_describe()
EXEMPTIONS.add_create("--vulnerability CVE-2021-44228 --reason 'lookups are off' --duration 30d")
EXEMPTIONS.add_set("--duration 14d --reason 'the fix is in test'")
EXEMPTIONS.add_delete("The vulnerability counts again.")
