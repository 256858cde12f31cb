"""Implements the artifact, supply policy and document upload RPCs. Verification is in `verifier.py`."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import grpc

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.content.blobs import MAX_CHUNK_BYTES, BlobStore, StoreFull
from controller.content.owners import OwnerIndex
from controller.errors.exceptions import ServiceError
from controller.features.supply.fields import check_artifact_spec, check_envelope, check_envelopes, check_supply_policy
from controller.features.supply.sboms.sbom import MAX_SBOM_BYTES, read_sbom
from controller.features.supply.uploads import audit_upload, record_owner, resolve_upload_owner
from controller.features.supply.verifier import ArtifactVerifier
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.resource import ResourceKind, SingletonKind
from controller.fleet.state_view import StateView
from controller.fleet.supply.content_access import get_referenced_digests
from controller.fleet.supply.missing_content import missing_content
from controller.fleet.supply.policy_evaluator import is_stale, recorded_verdict
from controller.fleet.supply.release_index import ReleaseIndex, VersionClaim
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.fleet.twin.domain import check_domain
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.resources import ResourceMethods
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import AlreadyExists, InvalidWrite
from federation.events.aspects import ARTIFACT, ARTIFACT_CONTENT, ARTIFACT_VERDICT, SUPPLY_POLICY
from federation.limits.values import check_id
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import MAX_ATTESTATION_BYTES, read_envelope
from souverix.v1 import artifact_pb2, observation_pb2

#: Maximum number of concurrent uploads. Each upload buffers its document in memory.
MAX_UPLOADS: Final = 8

#: Maximum duration of an upload, in seconds: about twice the time for 8 MiB over a satellite link of 1
#: Mbit/s.
UPLOAD_TIMEOUT_S: Final = 120.0

#: Size of the chunks in which a document is stored, in bytes.
CHUNK_BYTES: Final = 128 * 1024


class ArtifactMethods(ResourceMethods[artifact_pb2.Artifact]):
    """Implements the artifact RPCs. Every write triggers verification."""

    kind = ResourceKind(artifact_pb2.Artifact, "artifacts", ARTIFACT, (ARTIFACT_VERDICT, ARTIFACT_CONTENT))
    check = staticmethod(check_artifact_spec)

    def __init__(self, replica: Replica, verifier: ArtifactVerifier, owners: OwnerIndex) -> None:
        super().__init__(replica)
        self._verifier = verifier
        self._owners = owners
        self._index = ReleaseIndex(replica.state)
        self._index_key: tuple[StateView, int] | None = None

    def fill_computed_fields(self, resource: artifact_pb2.Artifact, state_view: StateView, subject: str) -> None:
        """Sets the artifact's verdict, missing content and `held_back` reason."""
        domain, spec = resource.domain, resource.spec
        claim = VersionClaim(domain, spec.component, spec.version, spec.digest)
        resource.held_back = self._get_release_index(state_view).claim_conflict_reason(claim)
        resource.missing_content.extend(missing_content(state_view, domain, subject, self._own_domain))
        verdict = recorded_verdict(state_view, domain, subject, resource.spec)
        if verdict is not None:
            resource.verdict.CopyFrom(verdict)
            resource.verdict_stale = is_stale(state_view, domain, verdict, wall_clock_ms())

    def _get_release_index(self, state_view: StateView) -> ReleaseIndex:
        """Returns a release index. The live state's index is cached until the next commit, to speed up lists."""
        if state_view is not self._state:
            return ReleaseIndex(state_view)
        if self._index_key != (state_view, self._state.next_offset):
            self._index_key, self._index = (state_view, self._state.next_offset), ReleaseIndex(state_view)
        return self._index

    def matches(self, request: Any, resource: artifact_pb2.Artifact) -> bool:
        """Returns whether an artifact passes the filters of a list or watch request."""
        return (
            request.component in ("", resource.spec.component)
            and request.version in ("", resource.spec.version)
            and (not request.states or resource.verdict.state in request.states)
        )

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates and verifies an artifact."""
        await self._grant_to_domain(request, caller, request.domain, get_referenced_digests(request.spec))
        return await self._add_verdict(await super().create(request, caller))

    async def update(self, request: Any, caller: Caller) -> Any:
        """Updates and reverifies an artifact."""
        domain, subject = self.kind.parse_name(request.artifact.name)
        existing_spec = ARTIFACT.read(self._state, domain, subject)
        if existing_spec is not None:
            # Grant only the new digests. A less privileged user may have added the existing digests, and an unrelated
            # edit must not give that user access to their content.
            new_digests = get_referenced_digests(request.artifact.spec) - get_referenced_digests(existing_spec)
            await self._grant_to_domain(request, caller, domain, new_digests)
        return await self._add_verdict(await super().update(request, caller))

    async def attach_envelope(
        self, request: artifact_pb2.AttachEnvelopeRequest, caller: Caller
    ) -> artifact_pb2.AttachEnvelopeResponse:
        """Adds a signed envelope to an artifact, and reverifies the artifact."""
        check_envelope(request.envelope, "envelope")

        def attach(context: WriteContext, artifact_spec: artifact_pb2.ArtifactSpec) -> Any:
            spec = artifact_pb2.ArtifactSpec()
            spec.CopyFrom(artifact_spec)
            _attach(spec, request.envelope, request.name)
            check_envelopes(spec)
            return spec

        return await self._add_verdict(await self.replace(request, caller, request, attach))

    async def verify_artifact(
        self, request: artifact_pb2.VerifyArtifactRequest, caller: Caller
    ) -> artifact_pb2.VerifyArtifactResponse:
        """Verifies an artifact without recording the verdict.

        Raises `InvalidWrite` if `for_domain` is not within the artifact's domain.
        """
        artifact, state = self.get_or_raise(request.name), self._state
        trust_domain = domain = artifact.domain
        if request.for_domain:
            trust_domain = check_id(request.for_domain, "for_domain")
            if self._replica.authorizer.build_visibility_predicate(caller)(trust_domain):
                check_domain(state, trust_domain)
            if not state.authority.is_within(trust_domain, domain):
                raise InvalidWrite(
                    f"the artifact is not available in domain {trust_domain}, which is not a descendant of {domain}",
                    field="for_domain",
                )
        verdict = await self._verifier.compute_verdict(
            domain, artifact.spec, wall_clock_ms(), trust_domain, self.kind.parse_name(artifact.name)[1]
        )
        artifact_verdict = artifact.verdict if artifact.HasField("verdict") else None
        return artifact_pb2.VerifyArtifactResponse(verdict=verdict, recorded_verdict=artifact_verdict)

    async def _grant_to_domain(self, request: Any, caller: Caller, domain: str, digests: set[str]) -> None:
        """Grants a descendant domain access to content, if the caller is an operator of this controller's domain.

        Must run before the write, because nodes and the verifier react to the write immediately. Raises `ServiceError`.
        """
        own_domain = self._own_domain
        is_descendant = domain != own_domain and self._state.authority.is_within(domain, own_domain)
        can_read_all_content = self._replica.authorizer.allows(Role.OPERATOR, caller, own_domain)
        if is_descendant and can_read_all_content and not request.validate_only:
            await record_owner(self._owners, domain, digests)

    async def _add_verdict(self, reply: Any) -> Any:
        """Adds the verdict to a write response, unless the write was forwarded and the response already has it."""
        artifact = reply.artifact
        if not artifact.name or artifact.HasField("verdict"):
            return reply
        domain, subject = self.kind.parse_name(artifact.name)
        if not reply.receipt.domain:  # This was a dry run.
            verdict = await self._verifier.compute_verdict(domain, artifact.spec, wall_clock_ms(), subject=subject)
            artifact.verdict.CopyFrom(verdict)
            return reply
        await self._verifier.verify_now(domain, subject)
        artifact.CopyFrom(self.read(self._state, domain, subject) or artifact)
        return reply


class SupplyPolicyMethods(ResourceMethods[artifact_pb2.SupplyPolicy]):
    """Implements the supply policy RPCs."""

    kind = SingletonKind(artifact_pb2.SupplyPolicy, "supply-policy", SUPPLY_POLICY)
    check = staticmethod(check_supply_policy)

    def preserve_fields(self, request: Any, old: Any, new: Any) -> None:
        """Preserves the history of pinned signer changes unless the request updates it explicitly.

        Offline nodes need the full history to catch up.
        """
        if not new.pin_rotations and "spec.pin_rotations" not in request.update_mask.paths:
            new.pin_rotations.extend(old.pin_rotations)

    def fill_computed_fields(self, resource: artifact_pb2.SupplyPolicy, state_view: StateView, subject: str) -> None:
        """Sets the domain's effective policy and its trust digest."""
        resource.effective.CopyFrom(effective_policy(state_view, resource.domain))
        resource.trust_digest = trust_digest(resource.effective)


class DocumentUploads(ServicePart):
    """Receives uploads of SBOMs and large envelopes, stores them, and calls `on_change` with their digests."""

    def __init__(self, replica: Replica, blobs: BlobStore, on_change: Callable[[str], None]) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._on_change = on_change
        self._in_progress = 0

    async def upload_sbom(self, requests: AsyncIterator[Any], caller: Caller) -> artifact_pb2.UploadSbomResponse:
        """Stores an SBOM. Raises `AccessDenied`, `InvalidWrite`, `NotFound`, `ServiceError`."""
        async with self._upload_slot():
            content, owner = await self._receive(requests, caller, "SBOM", MAX_SBOM_BYTES)
            sbom = await _parse_in_thread("SBOM", partial(read_sbom, content))
            blob = await self._store(content, owner, "sbom", sbom.media_type)
            request = artifact_pb2.UploadSbomRequest()
            await audit_upload(self._replica, caller, request, owner, f"blobs/{blob.digest}")
            return artifact_pb2.UploadSbomResponse(
                sbom=blob,
                spec_version=sbom.spec_version,
                component_count=sbom.component_count,
                unidentified_count=sbom.unidentified_count,
            )

    async def upload_envelope(
        self, requests: AsyncIterator[Any], caller: Caller
    ) -> artifact_pb2.UploadEnvelopeResponse:
        """Stores an envelope. Raises `AccessDenied`, `InvalidWrite`, `NotFound`, `ServiceError`."""
        async with self._upload_slot():
            content, owner = await self._receive(requests, caller, "envelope", MAX_ATTESTATION_BYTES)
            await _parse_in_thread("envelope", partial(read_envelope, content, MAX_ATTESTATION_BYTES))
            blob = await self._store(content, owner, "envelope", "application/json")
            request = artifact_pb2.UploadEnvelopeRequest()
            await audit_upload(self._replica, caller, request, owner, f"blobs/{blob.digest}")
            return artifact_pb2.UploadEnvelopeResponse(blob=blob)

    @asynccontextmanager
    async def _upload_slot(self) -> AsyncIterator[None]:
        """Limits the number and the duration of uploads. Raises `ServiceError`."""
        if self._in_progress >= MAX_UPLOADS:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "OVERLOADED",
                f"too many concurrent uploads (limit {MAX_UPLOADS}); retry later",
            )
        self._in_progress += 1
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT_S):
                yield
        except TimeoutError as error:
            raise ServiceError(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "UPLOAD_TOO_SLOW",
                f"upload timed out after {UPLOAD_TIMEOUT_S:g} s; the partial document was discarded",
            ) from error
        finally:
            self._in_progress -= 1

    async def _receive(
        self, requests: AsyncIterator[Any], caller: Caller, document_kind: str, max_bytes: int
    ) -> tuple[bytes, str]:
        """Reads an upload stream, and returns the document and the domain that will own it."""
        document, owner = bytearray(), ""
        async for request in requests:
            owner = owner or self._authorize_upload(request, caller, document_kind)
            if len(request.data) > MAX_CHUNK_BYTES:
                raise InvalidWrite(
                    f"chunk size of {len(request.data)} bytes exceeds the limit of {MAX_CHUNK_BYTES}", field="data"
                )
            document += request.data
            if len(document) > max_bytes:
                raise InvalidWrite(f"the {document_kind} is larger than {max_bytes} bytes", field="data")
        return bytes(document), owner

    def _authorize_upload(self, request: Any, caller: Caller, document_kind: str) -> str:
        """Authorizes an upload and returns the owning domain. Raises `AccessDenied`, `InvalidWrite` or `NotFound`.

        A descendant domain's operators may upload only if this controller needs the document to verify their artifacts.
        """
        table, controller_id = self._state.authority, self._replica.config.controller.id
        domain = request.domain
        record = table.records.get(domain)
        is_needed = record is not None and (
            controller_id in (record.master_of_record, delivering_controller(table, domain))
        )
        authorizer = self._replica.authorizer
        if not (is_needed and authorizer.allows(Role.OPERATOR, caller, domain)):
            action = f"storing an {document_kind} on a controller other than the domain's master-of-record"
            authorizer.require(Role.OPERATOR, f"{method_for_request(request)} for {action}", caller, self._own_domain)
        return resolve_upload_owner(self._replica, domain)

    async def _store(self, content: bytes, owner: str, name: str, media_type: str) -> observation_pb2.BlobRef:
        chunks = [content[offset : offset + CHUNK_BYTES] for offset in range(0, len(content), CHUNK_BYTES)]
        reference = observation_pb2.BlobRef(
            name=name, media_type=media_type, digest=sha256_digest(content), size_bytes=len(content)
        )
        for chunk in chunks:
            digest = sha256_digest(chunk)
            if len(chunks) > 1:
                reference.chunks.add(digest=digest, size_bytes=len(chunk))
            try:
                await self._blobs.put(digest, chunk)
            except StoreFull as error:
                raise ServiceError(grpc.StatusCode.RESOURCE_EXHAUSTED, "BLOB_STORE_FULL", str(error)) from error
        await record_owner(self._blobs.owners.uploaded, owner, [reference.digest])
        self._on_change(reference.digest)
        await self._blobs.additions.wait_until_replicated()
        return reference


async def _parse_in_thread[Parsed](document_kind: str, parse: Callable[[], Parsed]) -> Parsed:
    """Parses a document in a worker thread. Raises `InvalidWrite`."""
    try:
        return await asyncio.to_thread(parse)
    except BadDocument as error:
        raise InvalidWrite(f"invalid {document_kind}: {error}", field="data", document_reason=error.reason) from error


def _attach(spec: artifact_pb2.ArtifactSpec, envelope: artifact_pb2.SignedEnvelope, name: str) -> None:
    """Adds an envelope, or replaces the certificates of an existing one. Raises `AlreadyExists` if nothing changes."""
    identity = (envelope.document, envelope.blob.digest)
    signed_envelope = next(
        (
            existing_envelope
            for existing_envelope in spec.envelopes
            if (existing_envelope.document, existing_envelope.blob.digest) == identity
        ),
        None,
    )
    if signed_envelope is None:
        spec.envelopes.append(envelope)
    elif envelope.certificates and signed_envelope.certificates != envelope.certificates:
        signed_envelope.CopyFrom(envelope)
    else:
        raise AlreadyExists(
            f"this envelope is already attached to {name}; it can be attached again only with different certificates",
            subject=name,
        )
