"""Reads a signed VEX document, and finds its signers among those that a domain trusts for VEX."""

from __future__ import annotations

import contextlib
import gzip
import io
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from controller.features.advisories.vex.csaf import read_csaf
from controller.features.advisories.vex.cyclonedx import read_cyclonedx
from controller.features.advisories.vex.openvex import read_openvex
from controller.features.advisories.vex.statements import Statement, malformed
from controller.features.supply.signatures import Signed, signers_of
from controller.fleet.supply.certificates import MAX_CHAIN
from controller.fleet.supply.trust import SupplyTrust
from souverix.trust.certificates import parse_der
from souverix.trust.errors import CertificateRefused
from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.trust.evidence.envelopes import Envelope, read_envelope, read_statement, signed_by
from souverix.v1 import artifact_pb2, vex_pb2

#: Largest content after decompression: 32 times what the log keeps of a value.
MAX_CONTENT_BYTES: Final = 2 * 1024 * 1024

#: Most statements of a document, and most values in its JSON. Each replica holds the statements in memory.
MAX_STATEMENTS: Final = 10_000
MAX_VALUES: Final = 20 * MAX_STATEMENTS

_GZIP_MAGIC: Final = b"\x1f\x8b"


class Document(NamedTuple):
    """A document whose signature is not verified yet."""

    envelope: Envelope
    format: str
    statements: Sequence[Statement]
    #: For an attestation, the digests of the releases to which it is limited. Empty: it is none.
    subjects: frozenset[str]


@dataclass(frozen=True, slots=True)
class Verdict:
    """What counts of a document in a domain."""

    #: The fields of the resource that are computed.
    status: vex_pb2.VexDocument
    signers: Sequence[Signed] = ()
    #: The statements that count, by each of their ids.
    statements: Mapping[str, Sequence[Statement]] = field(default_factory=dict)
    subjects: frozenset[str] = frozenset()
    #: When time alone may change it. None: never.
    expire_ms: int | None = None


def read_document(spec: vex_pb2.VexDocumentSpec) -> Document:
    """Raises `BadDocument`, also for one bad statement: without it, an earlier one might count."""
    content = _decompressed(spec.content)
    parsed = read_json(content, max_bytes=MAX_CONTENT_BYTES, max_values=MAX_VALUES)
    subjects: list[str] = []
    if spec.signature:
        envelope = Envelope(None, content, (spec.signature,))
    elif isinstance(parsed, dict) and parsed.keys() & {"dsseEnvelope", "payloadType"}:
        envelope = read_envelope(content, MAX_CONTENT_BYTES)
        attestation = read_statement(envelope)
        parsed = attestation.predicate
        subjects = [f"sha256:{each}" for each in sorted(attestation.subjects)]
        if not subjects:
            raise malformed("no subject of the attestation has a SHA-256")
    else:
        raise malformed("it is not signed; give its signature, or an attestation that contains it")
    format_name, found = _statements(parsed, subjects)
    statements = list(islice(found, MAX_STATEMENTS + 1))
    if not statements:
        raise malformed("it has no statement about a vulnerability")
    if len(statements) > MAX_STATEMENTS:
        raise malformed(f"it has more than {MAX_STATEMENTS} statements; split it")
    return Document(envelope, format_name, statements, frozenset(subjects))


def verify_document(spec: vex_pb2.VexDocumentSpec, trust: SupplyTrust, now_ms: int) -> Verdict:
    """Returns what counts of a document. If nothing does, the status says why."""
    try:
        document = read_document(spec)
    except BadDocument as error:
        return Verdict(vex_pb2.VexDocument(problem=f"it cannot be read: {error}"))
    identified = [each for each in document.statements if each.is_identified]
    status = vex_pb2.VexDocument(
        format=document.format,
        statement_count=len(document.statements),
        unidentified_count=len(document.statements) - len(identified),
    )
    certificates = spec.certificates or document.envelope.certificates
    changes_ms = list(_starts_ms(certificates))
    signers: list[Signed] = []
    try:
        signers = _trusted_signers(document.envelope, certificates, trust, now_ms)
    except BadDocument as error:
        status.problem = str(error)
    status.signers.extend(dict.fromkeys(each.signer.name for each in signers))
    changes_ms += [each.expire_ms for each in signers if each.expire_ms is not None]
    by_id: dict[str, list[Statement]] = {}
    for statement in identified if signers else ():
        if statement.suppresses and statement.time_ms > now_ms:
            # It waits for its time. Otherwise no correction could be later.
            changes_ms.append(statement.time_ms)
            status.postdated_count += 1
            continue
        for name in statement.ids:
            by_id.setdefault(name, []).append(statement)
    expire_ms = min((each for each in changes_ms if each > now_ms), default=None)
    return Verdict(status, signers, by_id, document.subjects, expire_ms)


def _trusted_signers(
    envelope: Envelope, certificates: Sequence[bytes], trust: SupplyTrust, now_ms: int
) -> list[Signed]:
    """Raises `BadDocument` if there is none."""
    known = signers_of(now_ms, trust.signers, certificates, partial(signed_by, envelope))
    for_vex = [each for each in known if artifact_pb2.SIGNER_USE_VEX in each.signer.uses]
    if current := [each for each in for_vex if each.expire_ms is None or now_ms < each.expire_ms]:
        return current
    if for_vex:
        problem = f"the trust in {for_vex[0].signer.name} has ended"
    elif known:
        problem = f"{known[0].signer.name} lacks SIGNER_USE_VEX in the supply policy"
    else:
        problem = f"no signer in the supply policy of {trust.domain} has signed this content"
    raise BadDocument("SIGNER_UNKNOWN", problem)


def _starts_ms(certificates: Sequence[bytes]) -> Iterator[int]:
    for each in certificates[:MAX_CHAIN]:
        with contextlib.suppress(CertificateRefused):
            yield int(parse_der(each).not_valid_before_utc.timestamp() * 1000)


def _statements(parsed: Any, subjects: Sequence[str]) -> tuple[str, Iterator[Statement]]:
    match parsed:
        case {"@context": str(context)} if context.startswith("https://openvex.dev/ns"):
            return "OpenVEX", read_openvex(parsed, subjects)
        case {"bomFormat": "CycloneDX"}:
            return "CycloneDX", read_cyclonedx(parsed)
        case {"document": {"csaf_version": "2.0"}}:
            return "CSAF", read_csaf(parsed)
    raise malformed("it is not OpenVEX, CycloneDX or CSAF 2.0")


def _decompressed(content: bytes) -> bytes:
    if not content.startswith(_GZIP_MAGIC):
        return content
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
            content = file.read(MAX_CONTENT_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise malformed("its compression is damaged") from error
    if len(content) > MAX_CONTENT_BYTES:
        raise malformed(f"it has more than {MAX_CONTENT_BYTES} bytes; split it")
    return content
