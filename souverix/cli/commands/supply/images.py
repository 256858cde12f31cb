"""Imports a container image as an artifact: its blobs, signatures, attestations and SBOMs."""

import re
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.supply.artifacts import ARTIFACTS, prepare_envelope, present_verdict, upload_sbom
from souverix.cli.commands.supply.payloads import try_reuse_payload, upload_file
from souverix.cli.images import layout
from souverix.cli.images.evidence import Evidence, Sbom, SignedDocument, collect_evidence
from souverix.cli.images.source import ImageReader, Source
from souverix.cli.requests import send
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput
from souverix.formats import oci
from souverix.formatting import format_count
from souverix.payloads.platforms import oci_architecture
from souverix.settings.options import option
from souverix.v1 import artifact_pb2, release_pb2, supply_chain_pb2

# Imported lazily, because httpx is slow to load and listing resource kinds imports this module.
lazy from souverix.cli.images.repository import Repository

#: The maximum length of an artifact ID.
MAX_ID_LENGTH = 63

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@verbs.create.command("image", short_help="Import a container image as an artifact.")
@click.argument("reference")
@option(
    "--domain DOMAIN",
    "The artifact's domain. Nodes in this domain and its subdomains may run the image.",
    required=True,
)
@option("--id ID", "Artifact ID. Default: derived from the component and version, such as gateway-2-0.", "artifact_id")
@option("--component NAME", "Component name. Default: the last part of the image name.")
@option("--component-version VERSION", "Component version. Default: the image tag.", "version")
@option(
    "--architecture ARCH",
    "Import only this architecture, such as arm64. Repeatable. Default: all Linux platforms.",
    "platforms",
    multiple=True,
)
@option("--auth-file FILE", "Registry credentials file. Default: the podman and Docker credentials.", type=_FILE)
@option("--registry-ca FILE", "The registry's CA certificate, in PEM format.", "ca_file", type=_FILE)
@option("--plain-http", "Connect to the registry without TLS. Not needed for a registry on localhost.")
@options.write_options
def create_image(
    session: Session,
    reference: str,
    platforms: Sequence[str],
    auth_file: Path | None,
    ca_file: Path | None,
    plain_http: bool,
    **option_values: Any,
) -> None:
    """Import a container image with its signatures, attestations and SBOMs, and show the verification result.

    REFERENCE is HOST/REPOSITORY:TAG, HOST/REPOSITORY@DIGEST, or oci:DIRECTORY[:TAG] for an OCI layout. The tag is
    resolved once, and each blob is checked against its digest. Blobs that the controller already has are skipped.

    Run the command again to resume an interrupted import, or to add platforms, signatures and attestations.

    \b
    souverixctl create image registry.example.org/plant/gateway:2.0 --domain global
    souverixctl create image oci:./gateway --component-version 2.0 --architecture arm64 --domain region-a
    """
    _ = session.connection  # Report an invalid context before contacting the registry.
    architectures = [oci_architecture(platform.removeprefix("linux/")) for platform in platforms]
    try:
        with ExitStack() as connections:
            if reference.startswith(layout.PREFIX):
                source: Source = layout.Layout(reference)
            else:
                source = Repository(reference, plain_http=plain_http, ca_file=ca_file, auth_file=auth_file)
                connections.callback(source.client.close)
            _ImageImporter(session, source, list(dict.fromkeys(architectures)), option_values).run()
    except oci.InvalidImage as error:
        raise BadInput(f"cannot import {reference}: {error}") from error


def compute_default_artifact_id(component: str, version: str) -> str:
    """Derives an artifact ID from a component and version, truncating from the left to preserve the version."""
    text = re.sub(r"[^a-z0-9]+", "-", f"{component}-{version}".lower())
    return text[-MAX_ID_LENGTH:].strip("-")


class _ImageImporter:
    """Imports one image. The artifact is written last, so that it never references missing content."""

    def __init__(
        self, session: Session, source: Source, architectures: Sequence[str], option_values: dict[str, Any]
    ) -> None:
        self._session, self._option_values, self._domain = session, option_values, option_values["domain"]
        self._reader = ImageReader(source)
        self._images = self._reader.images(architectures)
        if not option_values["version"] and source.tag in ("", "latest"):
            raise BadInput(
                "cannot derive a version from an image reference that is untagged or tagged latest",
                "add --component-version; a version is permanently bound to one image",
            )
        self._spec = artifact_pb2.ArtifactSpec(
            kind=supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE,
            component=option_values["component"] or source.name,
            version=option_values["version"] or source.tag,
            digest=self._reader.digest,
            payload_uri=source.uri(self._reader.digest),
            platforms=map(_build_platform_content, self._images),
        )
        self._id = option_values["artifact_id"] or compute_default_artifact_id(self._spec.component, self._spec.version)
        self._name = f"{self._domain}/{self._id}"
        self._existing = self._fetch_existing_artifact()

    def run(self) -> None:
        """Uploads missing content, creates or updates the artifact, and prints its verification result."""
        architectures = ", ".join(image.architecture for image in self._images)
        self._session.output.note(f"resolved image {self._spec.digest} for {architectures}")
        existing = self._existing
        if existing is not None:
            existing_architectures = {content.platform.architecture for content in existing.spec.platforms}
            self._spec.CopyFrom(existing.spec)
            self._spec.platforms.extend(
                _build_platform_content(image)
                for image in self._images
                if image.architecture not in existing_architectures
            )
        self._add_evidence()
        # Validate first, so that an invalid request fails before the long upload.
        self._send(self._spec, validate_only=True)
        self._upload_payloads()
        reply = self._send(self._spec)
        outcome = "created"
        if existing is not None:
            outcome = "is up to date" if existing.spec == self._spec else "changed"
        present_verdict(self._session, reply, f"artifact {self._name} {outcome}")

    def _send(self, spec: artifact_pb2.ArtifactSpec, **options: Any) -> Any:
        """Creates the artifact, or updates the artifact from a previous import."""
        request: Any = artifact_pb2.CreateArtifactRequest(artifact_id=self._id, spec=spec)
        if (existing := self._existing) is not None:
            request = artifact_pb2.UpdateArtifactRequest(
                artifact={"name": existing.name, "etag": existing.etag, "spec": spec},
                update_mask={"paths": ["spec.envelopes", "spec.sbom", "spec.platforms"]},
            )
            ARTIFACTS.check_update(existing, request.artifact, request.update_mask.paths)
        return send(self._session, request, self._option_values | options)

    def _fetch_existing_artifact(self) -> artifact_pb2.Artifact | None:
        """Returns the artifact from a previous import, if any. Raises BadInput if it is for a different release."""
        request = artifact_pb2.GetArtifactRequest(name=f"domains/{self._domain}/artifacts/{self._id}")
        try:
            artifact = self._session.connection.call(request).artifact
        except ApiError as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
            return None
        existing_spec, new_spec = artifact.spec, self._spec
        if (existing_spec.component, existing_spec.version) != (new_spec.component, new_spec.version):
            raise BadInput(
                f"artifact {self._name} already exists for {existing_spec.component} {existing_spec.version}",
                "choose a different --id",
            )
        if existing_spec.digest != new_spec.digest:
            raise BadInput(
                f"{existing_spec.component} {existing_spec.version} is permanently bound to "
                f"{existing_spec.digest}, but the "
                f"reference resolves to {new_spec.digest}",
                "if the tag was moved intentionally, import the image with a new --component-version",
            )
        return artifact

    def _add_evidence(self) -> None:
        """Adds the image's signatures, attestations and SBOMs to the artifact spec."""
        spec, warn = self._spec, self._session.output.warn
        targets: dict[str, artifact_pb2.ArtifactSpec | release_pb2.PlatformContent]
        targets = {content.digest: content for content in spec.platforms} | {spec.digest: spec}
        evidence_by_digest = {digest: collect_evidence(self._reader, digest, warn) for digest in targets}
        # Add signatures first so that they are stored inline, because nodes receive signatures through the event log.
        for signed_document in sorted(
            evidence_by_digest[spec.digest].signatures, key=lambda signature: len(signature.document)
        ):
            self._add_envelope(signed_document)
        if not evidence_by_digest[spec.digest].signatures:
            warn(_format_unsigned_warning(evidence_by_digest))
        for digest, target in targets.items():
            for signed_document in evidence_by_digest[digest].attestations:
                self._add_envelope(signed_document)
            self._add_sbom(target, evidence_by_digest[digest].sboms)

    def _add_envelope(self, signed_document: SignedDocument) -> None:
        """Adds a signed document to the artifact spec, unless the document is already attached."""
        envelopes = self._spec.envelopes
        if any(existing.document == signed_document.document for existing in envelopes):
            return
        envelope = prepare_envelope(self._session, signed_document.document, self._domain, envelopes)
        envelope.certificates.extend(signed_document.certificates)
        if all(existing.blob.digest != oci.compute_digest(signed_document.document) for existing in envelopes):
            envelopes.append(envelope)

    def _add_sbom(self, target: artifact_pb2.ArtifactSpec | release_pb2.PlatformContent, sboms: Sequence[Sbom]) -> None:
        """Attaches the first acceptable SBOM, unless `target` already has an SBOM.

        Only one SBOM is allowed, because attestations for different SBOMs would conflict.
        """
        for sbom in sboms:
            if target.sbom.digest not in ("", oci.compute_digest(sbom.document)):
                self._session.output.note(
                    f"skipped an additional SBOM for {target.digest[:19]}: only one SBOM can be attached"
                )
                continue
            if not (target.sbom.digest or self._should_accept_sbom(sbom, target.digest)):
                continue
            try:
                target.sbom.CopyFrom(upload_sbom(self._session, sbom.document, self._domain))
            except ApiError as error:
                if error.metadata.get("field") != "data":
                    raise
                self._session.output.warn(f"skipped an SBOM for {target.digest[:19]}: {error.message}")
                continue
            if sbom.attestation:
                self._add_envelope(sbom.attestation)

    def _should_accept_sbom(self, sbom: Sbom, digest: str) -> bool:
        """Returns whether an SBOM is trustworthy enough to import.

        Anyone with push access to the registry can attach an SBOM, and a forged SBOM could hide vulnerabilities.
        """
        if sbom.is_in_image:
            return True
        warn, description = self._session.output.warn, f"an SBOM for {digest[:19]}"
        if not self._has_signers:
            warn(f"accepted {description} without verification: domain {self._domain} has no trusted signers")
            return True
        if sbom.attestation and self._is_trusted(sbom.attestation):
            return True
        warn(f"skipped {description}: it is not attested by a signer that domain {self._domain} trusts")
        return False

    @cached_property
    def _has_signers(self) -> bool:
        request = artifact_pb2.GetSupplyPolicyRequest(name=f"domains/{self._domain}/supply-policy")
        return bool(self._session.connection.call(request).policy.effective.signers)

    def _is_trusted(self, signed_document: SignedDocument) -> bool:
        """Returns whether the controller trusts the envelope's signer, using a dry run with only this envelope."""
        trial_spec = artifact_pb2.ArtifactSpec()
        trial_spec.CopyFrom(self._spec)
        del trial_spec.envelopes[:]
        trial_spec.envelopes.append(prepare_envelope(self._session, signed_document.document, self._domain))
        trial_spec.envelopes[0].certificates.extend(signed_document.certificates)
        findings = self._send(trial_spec, validate_only=True).artifact.verdict.findings
        return any(finding.signer for finding in findings if finding.evidence == "envelopes[0]")

    def _upload_payloads(self) -> None:
        """Uploads the missing blobs. A dry run skips the layers, but uploads the blobs needed for verification."""
        session, is_dry_run = self._session, self._option_values["validate_only"]
        blobs = {
            blob.digest: blob
            for image in self._images
            for blob in image.blobs
            if not (is_dry_run and blob in image.layers)
        }.values()
        missing_blobs = [
            blob for blob in blobs if not try_reuse_payload(session, blob.digest, blob.size_bytes, self._domain)
        ]
        with tempfile.TemporaryDirectory(prefix="souverixctl-") as directory:
            path = Path(directory) / "blob"
            for blob_number, blob in enumerate(missing_blobs, 1):
                with session.output.progress() as progress:
                    task = progress.add_task(f"reading {blob_number} of {len(missing_blobs)}", total=blob.size_bytes)
                    self._reader.save(blob, path, partial(progress.advance, task))
                upload_file(session, str(path), self._domain)
        size_bytes = sum(blob.size_bytes for blob in missing_blobs)
        session.output.note(
            f"{format_count(len(missing_blobs), 'payload')} uploaded ({size_bytes:,} bytes); "
            f"{len(blobs) - len(missing_blobs)} already present"
        )


def _build_platform_content(image: oci.Image) -> release_pb2.PlatformContent:
    return release_pb2.PlatformContent(
        platform=release_pb2.Platform(architecture=image.architecture),
        digest=image.manifest.digest,
        image_id=image.id,
        payloads=[release_pb2.PayloadRef(digest=blob.digest, size_bytes=blob.size_bytes) for blob in image.blobs],
    )


def _format_unsigned_warning(evidence_by_digest: dict[str, Evidence]) -> str:
    signed_digests = [digest for digest, evidence in evidence_by_digest.items() if evidence.signatures]
    if signed_digests:
        return (
            "the platform manifests are signed, but the image index is not; sign the index, or import "
            f"one manifest by digest, such as {signed_digests[0]}"
        )
    return "no cosign signature found for the image"
