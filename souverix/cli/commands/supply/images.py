"""Imports a container image as an artifact: its blobs, signatures, attestations and SBOMs."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.supply.artifacts import envelope_of, present_verdict, upload_sbom
from souverix.cli.commands.supply.payloads import claim_held, upload_file
from souverix.cli.images import layout
from souverix.cli.images.evidence import Evidence, Sbom, Signed, evidence_of
from souverix.cli.images.source import Reader, Source
from souverix.cli.requests import send
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import BadInput, Refused
from souverix.formats import oci
from souverix.formatting import counted
from souverix.payloads.platforms import oci_architecture
from souverix.settings.options import option
from souverix.v1 import artifact_pb2, release_pb2, supply_chain_pb2

#: Longest id of an artifact.
MAX_ID_LENGTH = 63

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@verbs.create.command("image", short_help="Import a container image as an artifact.")
@click.argument("reference")
@option(
    "--domain DOMAIN",
    "Domain of the artifact. Its nodes and those below may run the image.",
    required=True,
)
@option(
    "--id ID",
    "Id of the artifact. Default: component and version, such as gateway-2-0.",
    "artifact_id",
)
@option("--component NAME", "Name of the component. Default: the last part of the image's name.")
@option("--component-version VERSION", "Version of the release. Default: the tag.", "version")
@option(
    "--architecture ARCH",
    "Import only this platform, such as arm64. Repeatable. Default: all for Linux.",
    "platforms",
    multiple=True,
)
@option(
    "--auth-file FILE",
    "File with the registry's login. Default: those of podman and Docker.",
    type=_FILE,
)
@option(
    "--registry-ca FILE", "Certificate of the registry's authority, in PEM.", "ca_file", type=_FILE
)
@option(
    "--plain-http", "Reach the registry without TLS. One on this machine does not need the option."
)
@options.write_options
def create_image(
    session: Session,
    reference: str,
    platforms: Sequence[str],
    auth_file: Path | None,
    ca_file: Path | None,
    plain_http: bool,
    **given: Any,
) -> None:
    """Import a container image as an artifact, with its signatures, attestations and SBOMs, and show the verdict.

    REFERENCE is HOST/REPOSITORY:TAG, HOST/REPOSITORY@DIGEST, or oci:DIRECTORY[:TAG] for an OCI layout. The tag is
    resolved once, and each blob is checked against its digest. Only what the controller lacks is transferred.

    Run it again to continue after an interruption, or to add platforms, signatures and attestations.

    \b
    souverixctl create image registry.example.org/plant/gateway:2.0 --domain global
    souverixctl create image oci:./gateway --component-version 2.0 --architecture arm64 --domain region-a
    """
    # Not at the top: httpx is slow to load, and the list of kinds loads this module.
    from souverix.cli.images.repository import Repository

    _ = session.connection  # A mistake in the own settings is told before the registry is asked.
    architectures = [oci_architecture(each.removeprefix("linux/")) for each in platforms]
    try:
        with ExitStack() as connections:
            if reference.startswith(layout.PREFIX):
                source: Source = layout.Layout(reference)
            else:
                source = Repository(
                    reference, plain_http=plain_http, ca_file=ca_file, auth_file=auth_file
                )
                connections.callback(source.client.close)
            _Import(session, source, list(dict.fromkeys(architectures)), given).run()
    except oci.InvalidImage as error:
        raise BadInput(f"{reference} cannot be imported: {error}") from error


def default_id(component: str, version: str) -> str:
    """Returns the id of an artifact for a release. The version is kept whole if the two are too long."""
    text = re.sub(r"[^a-z0-9]+", "-", f"{component}-{version}".lower())
    return text[-MAX_ID_LENGTH:].strip("-")


class _Import:
    """The import of one image. The artifact is written last, so that it never names content that is missing."""

    def __init__(
        self, session: Session, source: Source, architectures: Sequence[str], given: dict[str, Any]
    ) -> None:
        self._session, self._given, self._domain = session, given, given["domain"]
        self._reader = Reader(source)
        self._images = self._reader.images(architectures)
        if not given["version"] and source.tag in ("", "latest"):
            raise BadInput(
                "the reference does not tell the version of the image",
                "add --component-version: a version names one image for ever",
            )
        self._spec = artifact_pb2.ArtifactSpec(
            kind=supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE,
            component=given["component"] or source.name,
            version=given["version"] or source.tag,
            digest=self._reader.digest,
            payload_uri=source.uri(self._reader.digest),
            platforms=map(_content_of, self._images),
        )
        self._id = given["artifact_id"] or default_id(self._spec.component, self._spec.version)
        self._name = f"{self._domain}/{self._id}"
        self._existing = self._earlier_import()

    def run(self) -> None:
        """Uploads what the controller lacks, writes the artifact, and shows its verdict."""
        architectures = ", ".join(image.architecture for image in self._images)
        self._session.output.note(f"the image is {self._spec.digest}, for {architectures}")
        existing = self._existing
        if existing is not None:
            held = {content.platform.architecture for content in existing.spec.platforms}
            self._spec.CopyFrom(existing.spec)
            self._spec.platforms.extend(
                _content_of(each) for each in self._images if each.architecture not in held
            )
        self._add_evidence()
        # A refusal comes before the long transfer.
        self._send(self._spec, validate_only=True)
        self._upload_payloads()
        reply = self._send(self._spec)
        outcome = "created"
        if existing is not None:
            outcome = "is up to date" if existing.spec == self._spec else "changed"
        present_verdict(self._session, reply, f"artifact {self._name} {outcome}")

    def _send(self, spec: artifact_pb2.ArtifactSpec, **options: Any) -> Any:
        request: Any = artifact_pb2.CreateArtifactRequest(artifact_id=self._id, spec=spec)
        if (existing := self._existing) is not None:
            request = artifact_pb2.UpdateArtifactRequest(
                artifact={"name": existing.name, "etag": existing.etag, "spec": spec},
                update_mask={"paths": ["spec.envelopes", "spec.sbom", "spec.platforms"]},
            )
        return send(self._session, request, self._given | options)

    def _earlier_import(self) -> artifact_pb2.Artifact | None:
        """Returns the artifact of an earlier import. Raises BadInput if it is another release."""
        request = artifact_pb2.GetArtifactRequest(
            name=f"domains/{self._domain}/artifacts/{self._id}"
        )
        try:
            artifact = self._session.connection.call(request).artifact
        except Refused as refused:
            if refused.code is not StatusCode.NOT_FOUND:
                raise
            return None
        old, new = artifact.spec, self._spec
        if (old.component, old.version) != (new.component, new.version):
            raise BadInput(
                f"artifact {self._name} is {old.component} {old.version}", "give another --id"
            )
        if old.digest != new.digest:
            raise BadInput(
                f"{old.component} {old.version} is {old.digest} for ever, but the reference names {new.digest}",
                "if the tag was moved on purpose, import the image with another --component-version",
            )
        return artifact

    def _add_evidence(self) -> None:
        spec, warn = self._spec, self._session.output.warn
        holders: dict[str, artifact_pb2.ArtifactSpec | release_pb2.PlatformContent]
        holders = {content.digest: content for content in spec.platforms} | {spec.digest: spec}
        found = {digest: evidence_of(self._reader, digest, warn) for digest in holders}
        # Signatures come first, so that they are in the log, from which nodes get them.
        for signed in sorted(found[spec.digest].signatures, key=lambda each: len(each.document)):
            self._add_envelope(signed)
        if not found[spec.digest].signatures:
            warn(_unsigned(found))
        for digest, holder in holders.items():
            for signed in found[digest].attestations:
                self._add_envelope(signed)
            self._add_sbom(holder, found[digest].sboms)

    def _add_envelope(self, signed: Signed) -> None:
        envelopes = self._spec.envelopes
        if any(each.document == signed.document for each in envelopes):
            return
        envelope = envelope_of(self._session, signed.document, self._domain, envelopes)
        envelope.certificates.extend(signed.certificates)
        if all(each.blob.digest != oci.digest_of(signed.document) for each in envelopes):
            envelopes.append(envelope)

    def _add_sbom(
        self, holder: artifact_pb2.ArtifactSpec | release_pb2.PlatformContent, sboms: Sequence[Sbom]
    ) -> None:
        """Takes one SBOM, because attestations of two would contradict each other. An earlier choice stays."""
        for sbom in sboms:
            if holder.sbom.digest not in ("", oci.digest_of(sbom.document)):
                self._session.output.note(
                    f"another SBOM of {holder.digest[:19]} is left out: it has one"
                )
                continue
            if not (holder.sbom.digest or self._is_believed(sbom, holder.digest)):
                continue
            try:
                holder.sbom.CopyFrom(upload_sbom(self._session, sbom.document, self._domain))
            except Refused as refused:
                if refused.metadata.get("field") != "data":
                    raise
                self._session.output.warn(
                    f"an SBOM of {holder.digest[:19]} is left out: {refused.message}"
                )
                continue
            if sbom.attestation:
                self._add_envelope(sbom.attestation)

    def _is_believed(self, sbom: Sbom, digest: str) -> bool:
        """Tells whether to take an SBOM. Whoever can push can attach one, and it decides who is "not affected"."""
        if sbom.is_in_image:
            return True
        warn, what = self._session.output.warn, f"an SBOM of {digest[:19]}"
        if not self._has_signers:
            warn(f"{what} is taken unverified: domain {self._domain} trusts no signer")
            return True
        if sbom.attestation and self._is_trusted(sbom.attestation):
            return True
        warn(f"{what} is left out: no signer whom domain {self._domain} trusts has attested it")
        return False

    @cached_property
    def _has_signers(self) -> bool:
        request = artifact_pb2.GetSupplyPolicyRequest(name=f"domains/{self._domain}/supply-policy")
        return bool(self._session.connection.call(request).policy.effective.signers)

    def _is_trusted(self, signed: Signed) -> bool:
        """Asks the controller for its verdict on the artifact with this envelope alone."""
        trial = artifact_pb2.ArtifactSpec()
        trial.CopyFrom(self._spec)
        del trial.envelopes[:]
        trial.envelopes.append(envelope_of(self._session, signed.document, self._domain))
        trial.envelopes[0].certificates.extend(signed.certificates)
        findings = self._send(trial, validate_only=True).artifact.verdict.findings
        return any(each.signer for each in findings if each.evidence == "envelopes[0]")

    def _upload_payloads(self) -> None:
        """A dry run leaves out the layers. The verdict needs the other blobs."""
        session, is_dry = self._session, self._given["validate_only"]
        blobs = {
            blob.digest: blob
            for image in self._images
            for blob in image.blobs
            if not (is_dry and blob in image.layers)
        }.values()
        lacking = [
            blob
            for blob in blobs
            if not claim_held(session, blob.digest, blob.size_bytes, self._domain)
        ]
        with tempfile.TemporaryDirectory(prefix="souverixctl-") as directory:
            path = Path(directory) / "blob"
            for number, blob in enumerate(lacking, 1):
                with session.output.progress() as progress:
                    task = progress.add_task(
                        f"reading {number} of {len(lacking)}", total=blob.size_bytes
                    )
                    self._reader.save(blob, path, partial(progress.advance, task))
                upload_file(session, str(path), self._domain)
        size_bytes = sum(blob.size_bytes for blob in lacking)
        session.output.note(
            f"{counted(len(lacking), 'payload')} uploaded ({size_bytes:,} bytes);"
            f" the controller had {len(blobs) - len(lacking)}"
        )


def _content_of(image: oci.Image) -> release_pb2.PlatformContent:
    return release_pb2.PlatformContent(
        platform=release_pb2.Platform(architecture=image.architecture),
        digest=image.manifest.digest,
        image_id=image.id,
        payloads=[
            release_pb2.PayloadRef(digest=each.digest, size_bytes=each.size_bytes)
            for each in image.blobs
        ],
    )


def _unsigned(found: dict[str, Evidence]) -> str:
    signed = [digest for digest, evidence in found.items() if evidence.signatures]
    if signed:
        return f"only manifests are signed, not the index: sign it, or import one by its digest, such as {signed[0]}"
    return "no signature of cosign was found for the image"
