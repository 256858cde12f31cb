"""Compares artifacts with the stored files, and records the result for `controller.fleet.supply.missing_content`."""

import time
from collections.abc import Iterator
from functools import partial

from controller.content.blobs import BlobStore, chunk_digests
from controller.content.content_feed import incomplete_reason
from controller.fleet.revisions.history import REVISION_ASPECTS
from controller.fleet.state_view import exists
from controller.fleet.supply.content_access import get_referenced_blobs, get_referenced_digests
from controller.fleet.supply.missing_content import UPLOADS, content_key, list_record_domains, parse_upload_subject
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.sync.bundle.payloads import collect_payload_digests
from controller.sync.bundle.required_content import find_required_content
from controller.sync.content.payload_authorizer import PayloadAuthorizer
from controller.sync.content.replicated_payloads import ReplicatedPayloads
from controller.sync.content.upstream import find_upstream_content
from federation.events.aspects import ARTIFACT, ARTIFACT_CONTENT, EXISTENCE
from federation.events.identifiers import Key
from federation.events.merge import Siblings, context_after
from federation.state.applied import AppliedCommit, listens_to
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import ArtifactContent
from souverix.v1.artifact_pb2 import ArtifactSpec

#: Interval between checks for missing content, which can also arrive from another replica or in a bundle.
RECHECK_INTERVAL_S = 30.0

_COLLECTIONS = ("artifacts/", f"{UPLOADS}/")


class ContentTracker(Reconciler[tuple[str, str]]):
    """Tracks the artifacts of this controller's subtree and ancestors. A key is an artifact's domain and subject."""

    def __init__(
        self, replica: Replica, payloads: ReplicatedPayloads, payload_authorizer: PayloadAuthorizer, blobs: BlobStore
    ) -> None:
        super().__init__(replica)
        self._domain = replica.config.controller.domain
        self._payloads, self._payload_authorizer, self._blobs = payloads, payload_authorizer, blobs
        #: The lost payloads that a bundle can replace, by artifact. The records omit the unneeded ones, so after a
        #: restart these are like payloads that no bundle has carried yet.
        self._exportable_digests: dict[tuple[str, str], set[str]] = {}
        self._needed_digests: set[str] = set()
        self._needed_expire_s = 0.0

    def enqueue_initial(self) -> None:
        """Enqueues all artifacts."""
        self.queue.scan(self._artifacts)

    @listens_to(ARTIFACT, *REVISION_ASPECTS, *_COLLECTIONS)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Enqueues the artifacts that a commit changed, or whose lost content a changed policy may need."""
        if applied.select_keys(ARTIFACT):
            self._needed_expire_s = 0.0
        if applied.select_keys(*REVISION_ASPECTS):
            self._needed_expire_s = 0.0
            self.queue.add_all(list(self._exportable_digests))
        for domain, subject, _ in applied.select_resources(_COLLECTIONS, ARTIFACT, ARTIFACT_CONTENT, EXISTENCE):
            if subject.startswith("artifacts/"):
                self.queue.add((domain, subject))
            elif domain == self._domain:
                self.queue.add(parse_upload_subject(subject))

    def recheck(self, digest: str) -> None:
        """Enqueues the artifacts that reference `digest`. Call after an upload or a deletion."""
        for key in self._artifacts():
            write = self.state.winner(Key(*key, ARTIFACT))
            if write is not None and digest.encode() in write.raw:
                self.queue.add(key)

    async def reconcile(self, key: tuple[str, str]) -> ReconcileResult:
        """Records which of an artifact's uploads are stored on this controller, and which have gone missing."""
        state, domain = self.state, key[0]
        spec = ARTIFACT.read(state, *key)
        record_key = content_key(*key, list_record_domains(state, domain, self._domain)[-1])
        if spec is None or not self._is_writable(record_key.domain):
            return None
        if not exists(state, *key):
            if record_key.domain == domain:
                return None
            spec = ArtifactSpec()  # The deletion of an inherited artifact does not cover the record, so clear it.
        local_writes = tuple(
            write for write in state.siblings(record_key) if write.origin.controller == self.controller_id
        )
        records = [write.body() for write in local_writes] or [ArtifactContent()]
        was_stored = {digest for record in records for digest in record.stored_digests}
        was_missing = {digest for record in records for digest in record.missing_digests}
        was_exportable = self._exportable_digests.get(key, set())
        expected_digests = (was_stored | was_missing | was_exportable) & get_referenced_digests(spec)

        is_copying = incomplete_reason(self._payloads.additions, self._blobs.additions)
        stored_digests = await self._find_stored_digests(domain, spec, expected_digests)
        missing_digests = {
            digest for digest in expected_digests - stored_digests if not await self._payloads.is_deleted(digest)
        }
        upstream_content = find_upstream_content(state, *key, self._domain)
        missing_digests -= upstream_content.downloadable
        if exportable_digests := missing_digests & upstream_content.beyond_air_gap:
            self._exportable_digests[key] = exportable_digests
            missing_digests -= exportable_digests - await self._find_needed_digests()
        else:
            self._exportable_digests.pop(key, None)
        if is_copying and missing_digests - was_missing:
            return RECHECK_INTERVAL_S  # Another replica may have the content.
        record = ArtifactContent(stored_digests=sorted(stored_digests), missing_digests=sorted(missing_digests))
        if records != [record]:
            return partial(self._write, record_key, record, local_writes)
        return RECHECK_INTERVAL_S if missing_digests else None

    def _artifacts(self) -> Iterator[tuple[str, str]]:
        return self.state.iter_subjects_in_all_domains("artifacts")

    def _is_writable(self, domain: str) -> bool:
        tree = self.state.authority
        return domain in tree.records and tree.is_within(domain, self._domain)

    async def _find_needed_digests(self) -> set[str]:
        """Returns the payloads that a full bundle for this controller would contain. This reads every node."""
        if time.monotonic() >= self._needed_expire_s:
            self._needed_expire_s = time.monotonic() + RECHECK_INTERVAL_S  # A commit during the scan resets this.
            self._needed_digests = collect_payload_digests(await find_required_content(self.state, self._domain))
        return self._needed_digests

    async def _find_stored_digests(self, domain: str, spec: ArtifactSpec, expected_digests: set[str]) -> set[str]:
        """Returns the digests of an artifact's uploads that this replica can serve to the artifact's domain."""
        blobs = {blob.digest: blob for blob in get_referenced_blobs(spec)}
        reader_domains = self.state.authority.list_subtree(domain)
        stored_digests = set()
        for digest in get_referenced_digests(spec):
            if digest in blobs:
                # Only the master-of-record needs blobs, for verification. Other controllers merely cache them.
                is_tracked = self.has_authority(domain) or digest in expected_digests
                is_stored = is_tracked and not await self._blobs.missing(chunk_digests(blobs[digest]))
            else:
                is_stored = (await self._payloads.stat(digest)).uploaded
            # The domain can read the record, which must not reveal the uploads of other domains.
            if is_stored and await self._payload_authorizer.is_allowed(reader_domains, digest):
                stored_digests.add(digest)
        return stored_digests

    def _write(
        self, key: Key[ArtifactContent], record: ArtifactContent, replaced_writes: Siblings, proposal: Proposal
    ) -> None:
        if self._is_writable(key.domain):
            proposal.write(*key, record, principal=self.principal, context=context_after(replaced_writes))
