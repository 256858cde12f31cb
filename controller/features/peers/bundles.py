"""The bundle export and import RPCs, with progress reports and auditing. `controller/sync/bundle` handles the files."""

import asyncio
import contextlib
import logging
import shutil
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from functools import partial
from pathlib import Path
from typing import IO

import grpc
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.content.blobs import BlobStore
from controller.content.owners import ContentClaim
from controller.errors.exceptions import DataRestricted, JournalError, ServiceError, partial_write
from controller.eventlog.errors import LogError
from controller.features.peers.review.pauses import ImportPauses
from controller.features.peers.review.preview import ImportReview
from controller.features.peers.review.revisions import list_delivered_revisions
from controller.features.policies.restarts import FindPayload
from controller.fleet.audit.entries import write_audit
from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.skew.builds import publish_build
from controller.fleet.twin.progress import get_report_stall_key
from controller.nodelink.gauges import GaugePublisher
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.blobs import check_digest
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from controller.scheduling.tasks import cancel_and_wait, open_in_thread, run_uninterrupted
from controller.sync.bundle.authentication import VoidEndorsement
from controller.sync.bundle.dry_run import DryRun
from controller.sync.bundle.exporter import ExportOptions, open_exporter
from controller.sync.bundle.importer import BundleImporter
from controller.sync.bundle.ledger_handover import LedgerHandover
from controller.sync.bundle.lost_reports import find_last_complete_ms
from controller.sync.bundle.payloads import (
    ALL,
    PayloadSelection,
    collect_payload_digests,
    select_images,
    select_payloads,
)
from controller.sync.bundle.peers import (
    AUDITOR_PEER,
    BundlePeer,
    get_bundle_peer,
    reject_indirect_descendant,
    resolve_peer_id,
)
from controller.sync.bundle.pending_changes import get_peer_positions
from controller.sync.bundle.required_content import find_content_by_digest, find_required_content, find_silent_domains
from controller.sync.bundle.sboms import SbomSelection, select_sboms
from controller.sync.content.payload_authorizer import PayloadAuthorizer
from controller.sync.links import Links
from controller.sync.pending_grants import admit_command
from federation.errors import InvalidField, InvalidWrite, SigningKeyNotActive
from federation.state.data_policy import PAYLOADS, restricting_domain
from federation.sync.grants import GrantRejected
from federation.sync.link_scope import LinkScope
from federation.writes.proposal import Proposal
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.file_names import format_file_name
from souverix.formats.bundle.reader import read_unverified_grant
from souverix.formats.bundle.writer import MIN_VOLUME_BYTES
from souverix.formatting import enum_name
from souverix.internal.v1 import bundle_pb2
from souverix.internal.v1.records_pb2 import ReportStall
from souverix.payloads.transfers import Payloads
from souverix.v1 import controller_pb2, payload_pb2

_log = logging.getLogger(__name__)

DEFAULT_VALIDITY_S = 30 * 86_400.0

#: Maximum validity of a bundle, in seconds. Long enough for a site that is serviced only once a year.
MAX_VALIDITY_S = 366 * 86_400.0

#: Maximum size of a bundle volume, in bytes. A volume is stored on the controller's disk while it is verified.
MAX_VOLUME_BYTES = 16 * 1024 * 1024 * 1024

#: Default size limit of an exported volume, in bytes. FAT32 cannot store a file of 4 GiB.
DEFAULT_VOLUME_BYTES = 4_000_000_000

#: Maximum bytes of file data per message, in either direction. This is a quarter of the message size limit.
CHUNK_BYTES = 1024 * 1024

#: Interval between progress reports, in seconds.
PROGRESS_INTERVAL_S = 0.25

X25519_BYTES = 32

_IMPORT_METHOD = "souverix.v1.ControllerService/ImportBundle"


class BundleMethods(ServicePart):
    """Implements ExportBundle and ImportBundle. `private_key` decrypts incoming bundles, and is None if not
    configured.
    """

    def __init__(
        self,
        replica: Replica,
        links: Links,
        blobs: BlobStore,
        payloads: Payloads,
        find_payload: FindPayload,
        handover: LedgerHandover,
        gauges: GaugePublisher,
        directory: Path,
        private_key: X25519PrivateKey | None,
    ) -> None:
        super().__init__(replica)
        self._links = links
        self._blobs = blobs
        self._payloads = payloads
        self._find_payload = find_payload
        self._gauges = gauges
        self._directory = directory
        self._private_key = private_key
        #: The record of bundles exchanged with each peer.
        self.ledger = handover.ledger
        self._handover = handover
        #: Allow only one export and one import at a time, because each can use a whole CPU core and fill the disk.
        self._export_lock = asyncio.Lock()
        self._import_lock = asyncio.Lock()

    async def export_bundle(
        self, request: controller_pb2.ExportBundleRequest, caller: Caller
    ) -> AsyncIterator[controller_pb2.ExportBundleResponse]:
        """Creates a bundle and streams its volumes to the caller."""
        self._replica.require_leader()
        options = await self._build_export_options(request)
        async with _exclusive_operation(self._export_lock, "export"):
            await asyncio.to_thread(self._directory.mkdir, parents=True, exist_ok=True)
            await asyncio.to_thread(_check_disk_space, self._directory, options.payloads.size_bytes)
            replica, stores = self._replica, (self._blobs, self._payloads)
            if options.peer.is_parent:
                await self._gauges.flush(replica.journal())
                await self._record_report_stall(options.peer.controller)
            if not request.for_auditors:
                await replica.journal().submit(partial(publish_build, build=replica.controller_build))
            # The key must match the endorsements in the manifest, even if it changes during the export.
            export = open_exporter(replica, *stores, replica.signer.current, options, self._directory)
            async with export as exporter:

                def build_progress() -> controller_pb2.ExportBundleResponse:
                    return controller_pb2.ExportBundleResponse(
                        progress=controller_pb2.ExportProgress(
                            events=exporter.events,
                            events_total=exporter.events_total,
                            payload_bytes=exporter.payload_bytes,
                            payload_bytes_total=options.payloads.size_bytes,
                        )
                    )

                manifest = exporter.manifest
                # A bundle for the parent contains its own audit entry, which dates it for all upstream controllers.
                await self._audit(
                    caller,
                    "ExportBundle",
                    f"bundles/{manifest.set_id}",
                    f"exporting {exporter.events_total} events and "
                    f"{len(options.payloads.included)} payloads for {manifest.audience}",
                )
                task = asyncio.create_task(exporter.run())
                try:
                    while not (await asyncio.wait({task}, timeout=PROGRESS_INTERVAL_S))[0]:
                        yield build_progress()
                    volumes = task.result()
                finally:
                    await cancel_and_wait(task)
                yield build_progress()
                for volume_number, path in enumerate(volumes, 1):
                    size = (await asyncio.to_thread(path.stat)).st_size
                    volume_start = controller_pb2.VolumeStart(
                        volume=volume_number,
                        volumes=len(volumes),
                        size=size,
                        suggested_name=format_file_name(manifest, volume_number, len(volumes)),
                    )
                    yield controller_pb2.ExportBundleResponse(volume=volume_start)
                    with await open_in_thread(path, "rb") as file:
                        while data := await asyncio.to_thread(file.read, CHUNK_BYTES):
                            yield controller_pb2.ExportBundleResponse(data=data)
                if not request.for_auditors:
                    await asyncio.to_thread(self.ledger.record_export, manifest)
                    await self._handover.store(manifest.audience)
                summary = controller_pb2.ExportSummary(
                    set_id=manifest.set_id,
                    events=exporter.events,
                    volumes=len(volumes),
                    expire_time=manifest.expire_time,
                    counter=manifest.counter,
                    payloads=[*options.payloads.included, *options.payloads.missing],
                    images=options.payloads.images,
                    feed_packs=options.payloads.feed_packs,
                    resources=exporter.resources.summarize(),
                    revisions=list_delivered_revisions(exporter.histories),
                )
                yield controller_pb2.ExportBundleResponse(summary=summary)

    async def import_bundle(
        self, request_iterator: AsyncIterator[controller_pb2.ImportBundleRequest], caller: Caller
    ) -> AsyncIterator[controller_pb2.ImportBundleResponse]:
        """Imports one bundle volume, or previews the import of several, and streams the progress.

        Raises `AccessDenied` if the caller may not pause rollouts, and `ServiceError` if a volume is too large.
        """
        self._replica.require_leader()
        async with _exclusive_operation(self._import_lock, "import"):
            await asyncio.to_thread(self._directory.mkdir, parents=True, exist_ok=True)
            chunks = aiter(request_iterator)
            first_chunk = await anext(chunks, controller_pb2.ImportBundleRequest())
            upload = _Upload(first_chunk, chunks)
            if upload.pause_rollouts:
                action = f"{_IMPORT_METHOD} with pause_rollouts"
                self._replica.authorizer.require(Role.DOMAIN_ADMIN, action, caller, self._own_domain)
            dry_run = None
            while (header := upload.next_chunk) is not None:
                await asyncio.to_thread(_check_disk_space, self._directory, header.size_bytes)
                if not header.data:
                    yield controller_pb2.ImportBundleResponse(progress={"phase": controller_pb2.IMPORT_PHASE_RECEIVING})
                with tempfile.NamedTemporaryFile(dir=self._directory, prefix="import-") as file:
                    await upload.receive_volume(file)
                    if upload.check_only:
                        dry_run = dry_run or DryRun(self._replica)
                    responses = self._import_volume(
                        Path(file.name), caller, dry_run, pause_rollouts=upload.pause_rollouts
                    )
                    async with contextlib.aclosing(responses):
                        async for response in responses:
                            yield response
            if dry_run is not None:
                review = ImportReview(self._replica, dry_run, self._payloads, self._find_payload)
                yield controller_pb2.ImportBundleResponse(preview=await review.build())

    async def _import_volume(
        self, path: Path, caller: Caller, dry_run: DryRun | None, *, pause_rollouts: bool
    ) -> AsyncGenerator[controller_pb2.ImportBundleResponse]:
        """Imports an uploaded volume into the log or into `dry_run`. Yields the progress, and then the result."""
        importer, check_only = self._create_importer(dry_run), dry_run is not None

        async def before_applying(result: controller_pb2.ImportResult) -> None:
            await self._handover.store(result.exporter)
            if pause_rollouts:
                await self._pause_rollouts(path, caller, result)

        if dry_run is not None and pause_rollouts:
            work = self._preview_pauses(importer, dry_run, path)
        else:
            work = importer.run(path, before_applying)
        task = asyncio.create_task(work)
        try:
            while not (await asyncio.wait({task}, timeout=PROGRESS_INTERVAL_S))[0]:
                progress = controller_pb2.ImportProgress(
                    phase=importer.phase, done=importer.bytes_processed, total=importer.total_bytes
                )
                yield controller_pb2.ImportBundleResponse(progress=progress)
            with contextlib.nullcontext() if check_only else partial_write("the import"):
                result = task.result()
        except VoidEndorsement as error:
            if not check_only:
                self._links.grants.record_rejection(error.domain, str(error))
            raise
        except InvalidBundle as error:
            if error.reason is BundleErrorReason.KEY_UNKNOWN:
                await self._check_grant(path, error, check_only=check_only)
            raise
        finally:
            await cancel_and_wait(task)
            if importer.import_result is not None and not check_only:
                with partial_write("the import"):
                    await run_uninterrupted(self._audit_import(caller, importer.import_result))
                await run_uninterrupted(self._handover.store(importer.import_result.exporter))
        if not check_only:
            await self._import_feeds(result.exporter, importer.feed_packs)
        yield controller_pb2.ImportBundleResponse(result=result)

    def _create_importer(self, dry_run: DryRun | None) -> BundleImporter:
        stores = self._blobs, self._payloads, self.ledger
        return BundleImporter(self._replica, *stores, self._private_key, wall_clock_ms(), dry_run, self._links.verifier)

    async def _find_pauses(
        self, importer: BundleImporter, dry_run: DryRun, path: Path
    ) -> tuple[controller_pb2.ImportResult, ImportPauses]:
        """Imports a volume into `dry_run`. Returns the result, and the rollouts that the real import must pause."""
        pauses = ImportPauses(self._state, dry_run.state, self._own_domain, wall_clock_ms())
        dry_run.on_commit = pauses.observe
        result = await importer.run(path)
        pauses.add_unfinished()
        return result, pauses

    async def _preview_pauses(
        self, importer: BundleImporter, dry_run: DryRun, path: Path
    ) -> controller_pb2.ImportResult:
        result, pauses = await self._find_pauses(importer, dry_run, path)
        parent = self._replica.config.parent
        is_from_parent = parent is not None and parent.controller == result.exporter
        if is_from_parent and result.outcome == controller_pb2.IMPORT_OUTCOME_VALID:
            pauses.report(result)
        return result

    async def _pause_rollouts(self, path: Path, caller: Caller, result: controller_pb2.ImportResult) -> None:
        """Commits and audits the pauses for a volume that is about to be applied, and adds them to `result`."""
        dry_run = DryRun(self._replica)
        _, pauses = await self._find_pauses(self._create_importer(dry_run), dry_run, path)

        def pause(rollout: RolloutId, proposal: Proposal) -> None:
            write = partial(proposal.write, principal=caller.principal)
            pauses.draft(proposal, write, rollout, caller.principal)
            record = caller.audit_record(
                _IMPORT_METHOD,
                verb="pause",
                resource=pauses.rollouts[rollout],
                message=f"paused revision {rollout.revision} in {self._own_domain} before importing "
                f"bundles/{result.set_id}",
            )
            write_audit(proposal, record, domain=self._own_domain)

        for rollout in pauses.rollouts:
            await self._replica.journal().submit(partial(pause, rollout))
        pauses.report(result)

    async def _check_grant(self, path: Path, unknown_key_error: InvalidBundle, *, check_only: bool) -> None:
        """Checks a bundle from an unknown signer for a key grant that this controller lost in a restore.

        If the bundle contains a grant, raises an `InvalidBundle` or `ServiceError` that is more specific than
        `unknown_key_error`. A valid grant is stored unless `check_only` is set.
        """
        with await open_in_thread(path, "rb") as file:
            signed_grant = await asyncio.to_thread(read_unverified_grant, file, self._private_key)
        if not signed_grant.batches:
            return
        try:
            grant = self._links.grants.verify(signed_grant)
        except GrantRejected as error:
            if not check_only:
                self._links.grants.record_rejection(signed_grant.batches[0].stream.domain, str(error))
            raise InvalidBundle(unknown_key_error.reason, f"{unknown_key_error}; {error}") from error
        if not check_only:
            await self._links.grants.add(grant)
        first_step = "import the bundle to record the grant, " if check_only else ""
        raise ServiceError(
            grpc.StatusCode.FAILED_PRECONDITION,
            "BUNDLE_EXPORTER_NOT_ADMITTED",
            f"{grant.controller} has a valid grant that this controller lost in a restore. Nothing "
            f"was imported. Unless that controller has since been retired or revoked, {first_step}run "
            f"`{admit_command(grant.controller)}`, and import a bundle that it exported with --full",
        )

    async def _import_feeds(self, exporter: str, packs: Iterable[str]) -> None:
        """Merges a bundle's advisory packs and records the exporter's feed requests. Raises `PayloadError` or
        `OSError`.
        """
        if (feeds := self._links.feeds.bundled) is None:
            return
        for digest in packs:
            await feeds.merge(digest)
        if (feed_requests := self.ledger.wanted_feeds().get(exporter)) is not None:
            feeds.record_child_request(exporter, feed_requests)

    async def _choose_packs(
        self, request: controller_pb2.ExportBundleRequest, peer: BundlePeer, sboms: SbomSelection
    ) -> list[str]:
        """Returns the digests of the advisory packs to send to a peer. Raises `PayloadError` or `OSError`."""
        feeds = self._links.feeds.bundled
        if feeds is None or peer.is_parent or ALL in request.without_payloads:
            return []
        packs = await feeds.build_child_packs(peer.controller, peer.domain, sboms.included, full=request.full)
        return [digest for digest in packs if digest not in request.without_payloads]

    async def _build_export_options(self, request: controller_pb2.ExportBundleRequest) -> ExportOptions:
        """Validates an export request and selects its content. Raises `InvalidWrite`, `NotFound` or `OSError`."""
        if request.for_auditors and (
            request.audience
            or request.volume_bytes
            or request.recipient_public_key
            or request.payloads
            or request.without_payloads
        ):
            raise InvalidWrite(
                "for_auditors cannot be combined with audience, volume_bytes, recipient_public_key, "
                "payloads or without_payloads: an export for auditors is a single file that anyone "
                "can verify",
                field="for_auditors",
            )
        validity_s = DEFAULT_VALIDITY_S
        if request.HasField("validity"):
            validity_s = request.validity.ToTimedelta().total_seconds()
        if not 0 < validity_s <= MAX_VALIDITY_S:
            raise InvalidWrite("validity must be positive and at most 366 days")
        if request.volume_bytes and request.volume_bytes < MIN_VOLUME_BYTES:
            raise InvalidWrite(f"volume_bytes must be at least {MIN_VOLUME_BYTES}, got {request.volume_bytes}")
        recipient = request.recipient_public_key or None
        if recipient is not None and len(recipient) != X25519_BYTES:
            raise InvalidWrite(
                f"recipient_public_key must be a {X25519_BYTES}-byte X25519 key, got {len(recipient)} bytes"
            )
        config = self._replica.config
        audience = resolve_peer_id(config, self._state, request.audience)
        reject_indirect_descendant(config, self._state, audience)
        peer = AUDITOR_PEER if request.for_auditors else get_bundle_peer(config, self._state, audience)
        peer_positions = (
            {}
            if request.full or request.for_auditors
            else get_peer_positions(self._state, self._links, self.ledger, peer.controller)
        )
        payloads, sboms = await self._choose_payloads(request, peer), SbomSelection()
        if isinstance(peer.scope, LinkScope):
            ledger_entry = self.ledger.peer(peer.controller) or bundle_pb2.LedgerPeer()
            digests = {payload.digest for payload in payloads.included}
            sboms = await select_sboms(
                self._links.sboms, peer.scope, peer_positions, digests, ledger_entry.wanted_sboms
            )
            payloads.feed_packs = await self._choose_packs(request, peer, sboms)
            payloads.included += [
                await self._payloads.stat(digest) for digest in payloads.feed_packs if digest not in digests
            ]
        feeds = self._links.feeds.bundled
        now_ms = wall_clock_ms()
        return ExportOptions(
            peer,
            now_ms,
            now_ms + int(validity_s * 1000),
            None if request.for_auditors else request.volume_bytes or DEFAULT_VOLUME_BYTES,
            recipient,
            peer_positions,
            payloads,
            sboms,
            await feeds.wanted() if feeds is not None and peer.is_parent else None,
            self.ledger.rejected_versions(peer.controller),
            None if request.for_auditors else await self._links.verifier.load(peer.controller),
        )

    async def _choose_payloads(self, request: controller_pb2.ExportBundleRequest, peer: BundlePeer) -> PayloadSelection:
        """Selects the payloads to export. Raises `InvalidWrite`, `DataRestricted`, `NotFound` or `OSError`."""
        for digest in request.payloads:
            check_digest(digest, "payloads")
        for digest in set(request.without_payloads) - {ALL}:
            check_digest(digest, "without_payloads")
        restricted_by = restricting_domain(self._state, PAYLOADS, self._own_domain, peer.domain)
        if restricted_by and request.payloads:
            raise DataRestricted(
                f"cannot export payloads to {peer.controller}: they are restricted to {restricted_by} "
                "by its data policy",
                domain=restricted_by,
            )
        # The digest of a multi-platform release expands to the payloads of its platforms.
        requested_content = find_content_by_digest(self._state, request.payloads)
        explicit_digests = {
            requested_digest
            for requested_digest in request.payloads
            if not any(release_content.matches_any([requested_digest]) for release_content in requested_content)
        }
        excluded_digests = set(request.without_payloads)
        if request.for_auditors or peer.is_parent:
            selection = await select_payloads(
                self._payloads, (), explicit_digests | collect_payload_digests(requested_content), excluded_digests
            )
            selection.images = select_images(requested_content, selection)
            return selection
        freshness = get_current_freshness(self._replica)
        silent_domains = find_silent_domains(self._state, peer.domain, freshness)
        required_content = await find_required_content(self._state, peer.domain, silent_domains)
        contents = [
            content
            for content in required_content
            if ALL not in excluded_digests and not content.matches_any(excluded_digests)
        ]
        peer_digests = set() if request.full else self.ledger.stored_payloads(peer.controller)
        needed_digests = (
            (collect_payload_digests(contents) - peer_digests) | collect_payload_digests(requested_content)
        ) - excluded_digests
        # Check access, because the recipient can register an artifact that refers to any digest.
        authorizer = PayloadAuthorizer(self._replica, self._blobs.owners.uploaded)
        peer_domains = set(self._state.authority.list_subtree(peer.domain))
        allowed_digests = {digest for digest in needed_digests if await authorizer.is_allowed(peer_domains, digest)}
        selection = await select_payloads(self._payloads, allowed_digests, explicit_digests, excluded_digests)
        selection.missing.extend(
            payload_pb2.Payload(digest=digest, state=payload_pb2.PAYLOAD_STATE_ABSENT)
            for digest in sorted(needed_digests - allowed_digests - explicit_digests)
        )
        selection.images = select_images([*contents, *requested_content], selection)
        for digest in sorted(collect_payload_digests([*required_content, *requested_content]) | explicit_digests):
            owners = await authorizer.owners_within(peer.domain, digest)
            selection.owners.extend(ContentClaim(domain, digest) for domain in owners)
        return selection

    async def _record_report_stall(self, parent: str) -> None:
        """Records a change in whether node reports are paused or lost. A sync session would show this by itself."""
        replica, key, stall = self._replica, get_report_stall_key(self._own_domain), ReportStall()
        if (recorded := key.read(replica.state) or ReportStall()).HasField("parent_bundle_time"):
            stall.parent_bundle_time.CopyFrom(recorded.parent_bundle_time)
        if (complete_ms := find_last_complete_ms(replica, parent)) is not None:
            stall.since_time.FromMilliseconds(complete_ms)
        elif replica.is_stalled:
            stall.since_time.FromMilliseconds(replica.nodes_observed_ms)
        if stall != recorded:
            principal = f"controller:{replica.state.controller}"
            await replica.journal().submit(lambda proposal: proposal.write(*key, stall, principal=principal))

    async def _audit_import(self, caller: Caller, result: controller_pb2.ImportResult) -> None:
        """Audits the import of a valid volume, even if the import was interrupted."""
        outcome = enum_name(controller_pb2.ImportOutcome.DESCRIPTOR, result.outcome)
        is_interrupted = result.outcome == controller_pb2.IMPORT_OUTCOME_INTERRUPTED
        try:
            await self._audit(
                caller,
                "ImportBundle",
                f"bundles/{result.set_id}",
                f"volume {result.volume} of {result.volumes} from {result.exporter}: {outcome}, "
                f"{result.events_applied} events applied, {result.events_repeated} already known, "
                f"{len(result.payloads)} payloads",
                reason=outcome if is_interrupted else "",
            )
        except (JournalError, LogError, SigningKeyNotActive) as error:
            # A rebuilt controller cannot sign until it has imported the volume that grants its key.
            if not (is_interrupted or isinstance(error, SigningKeyNotActive)):
                raise
            # Only log the failure, so that the client sees the import's own outcome. The event log is probably not
            # writable.
            _log.error(
                "failed to audit a bundle import",
                extra={
                    "set_id": result.set_id,
                    "principal": caller.principal,
                    "events_applied": result.events_applied,
                    "error": str(error),
                },
            )

    async def _audit(self, caller: Caller, method: str, resource: str, message: str, *, reason: str = "") -> None:
        record = caller.audit_record(
            f"souverix.v1.ControllerService/{method}", resource=resource, reason=reason, message=message
        )
        journal = self._replica.journal()
        await journal.submit(lambda proposal: write_audit(proposal, record, domain=self._own_domain))


class _Upload:
    """Splits the chunks of an ImportBundle call into volumes. `first` is the first chunk, which has the options."""

    def __init__(
        self, first: controller_pb2.ImportBundleRequest, chunks: AsyncIterator[controller_pb2.ImportBundleRequest]
    ) -> None:
        self.check_only, self.pause_rollouts = first.check_only, first.pause_rollouts
        #: The first chunk of the next volume, or None if no volume follows.
        self.next_chunk: controller_pb2.ImportBundleRequest | None = first
        self._chunks = chunks

    async def receive_volume(self, file: IO[bytes]) -> None:
        """Writes the next volume to `file`. Raises `InvalidField`, `ServiceError` or `OSError`."""
        chunk, size_bytes = self.next_chunk, 0
        while chunk is not None:
            size_bytes += len(chunk.data)
            if size_bytes > MAX_VOLUME_BYTES:
                raise ServiceError(
                    grpc.StatusCode.INVALID_ARGUMENT,
                    "BUNDLE_TOO_LARGE",
                    f"bundle volume exceeds the limit of {MAX_VOLUME_BYTES} bytes; export it "
                    "again with a smaller volume size",
                )
            await asyncio.to_thread(file.write, chunk.data)
            chunk = self.next_chunk = await anext(self._chunks, None)
            if chunk is not None:
                self._check_options(chunk)
                if chunk.next_volume:
                    break
        await asyncio.to_thread(file.flush)

    def _check_options(self, chunk: controller_pb2.ImportBundleRequest) -> None:
        """Rejects options that arrive too late, because ignoring them would change more than the caller intends."""
        for option in ("check_only", "pause_rollouts"):
            if getattr(chunk, option) and not getattr(self, option):
                raise InvalidField(option, "must be set in the first chunk")
        if chunk.next_volume and not self.check_only:
            raise InvalidField("next_volume", "requires check_only; import one volume per call")


@contextlib.asynccontextmanager
async def _exclusive_operation(lock: asyncio.Lock, operation: str) -> AsyncGenerator[None]:
    """Runs the block while holding `lock`. Raises `ServiceError` if the lock is already held or disk I/O fails."""
    if lock.locked():
        raise ServiceError(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "BUNDLE_BUSY",
            f"another bundle {operation} is in progress on this controller; retry when it has finished",
            retry_after_ms=5_000,
        )
    async with lock:
        try:
            yield
        except OSError as error:
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "BUNDLE_STORAGE_FAILED",
                f"bundle {operation} failed with a disk error on the controller "
                f"({error.strerror or error}); check that data_dir has enough free space for the "
                "whole bundle",
            ) from error


def _check_disk_space(directory: Path, size_bytes: int) -> None:
    """Checks that `directory` has free space for twice the bundle size. Raises `ServiceError` or `OSError`.

    Twice the size is needed because an export copies the content once, and an import extracts it from the uploaded
    file.
    """
    free_bytes = shutil.disk_usage(directory).free
    if 2 * size_bytes > free_bytes:
        raise ServiceError(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "BUNDLE_NO_SPACE",
            f"not enough disk space in {directory}: a bundle of {size_bytes} bytes needs twice its "
            f"size, but only {free_bytes} bytes are free; free up space, or exclude payloads from the "
            "bundle",
        )
