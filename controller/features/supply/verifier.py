"""Verifies artifacts and records the verdicts. Evidence is evaluated in `verdict.py`.

A domain's master-of-record verifies an artifact when it is written, when the domain's trust settings change, and when
its verdict expires. Verdicts are replicated, so they remain available to a disconnected zone.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from copy import copy
from functools import partial
from typing import Self

from controller.content.blobs import BlobStore, BlobStoreError, chunk_digests
from controller.features.supply.image_chain import IMAGE_MISMATCH, IMAGE_NOT_STORED, ImageChainVerifier
from controller.features.supply.summaries import sign_summary
from controller.features.supply.verdict import verify_artifact
from controller.fleet.state_view import StateView, exists
from controller.fleet.supply.content_access import can_access_content, get_referenced_blobs
from controller.fleet.supply.policy_evaluator import (
    VERSION_NOT_PROVED,
    build_verdict,
    collect_summary_trust,
    get_policy_name,
    is_same_verdict,
    is_stale,
    recorded_verdict,
    spec_digest,
    unsigned_version_reason,
)
from controller.fleet.supply.release_index import ReleaseIndex
from controller.fleet.supply.trust import load_supply_trust
from controller.fleet.supply.verification import Verification
from controller.fleet.twin.progress import is_revoked
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import (
    ARTIFACT,
    ARTIFACT_CONTENT,
    ARTIFACT_VERDICT,
    AUTHORITY,
    KEY_RETIREMENT,
    STREAM_REVOKED,
    SUPPLY_POLICY,
)
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, listens_to
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.v1 import artifact_pb2, observation_pb2

#: Maximum interval between rechecks of a verdict that can expire or awaits a payload, in seconds. Polling tolerates
#: clock changes.
MAX_RECHECK_INTERVAL_S = 30.0

_MISSING_BLOB_REASONS = ("SBOM_NOT_STORED", "ENVELOPE_NOT_STORED")


class ArtifactVerifier(Reconciler[tuple[str, str]]):
    """Keeps artifact verdicts up to date. A key is an artifact's domain and subject."""

    def __init__(self, replica: Replica, blobs: BlobStore, images: ImageChainVerifier) -> None:
        super().__init__(replica)
        self._blobs = blobs
        self._images = images

    def with_state(self, state: FederationState) -> Self:
        """Returns a copy whose `compute_verdict` reads `state`."""
        verifier = copy(self)
        verifier.state = state
        return verifier

    def enqueue_initial(self) -> None:
        """Enqueues all artifacts."""
        self.queue.scan(self._artifacts)

    def _artifacts(self) -> Iterator[tuple[str, str]]:
        return self.state.iter_subjects_in_all_domains("artifacts")

    @listens_to(ARTIFACT, ARTIFACT_CONTENT, SUPPLY_POLICY, AUTHORITY, STREAM_REVOKED, KEY_RETIREMENT)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Enqueues changed artifacts, or all artifacts if the trust settings may have changed."""
        for key in applied.select_keys(ARTIFACT, ARTIFACT_CONTENT):
            self.queue.add((key.domain, key.subject))
        if applied.select_keys(SUPPLY_POLICY, AUTHORITY, STREAM_REVOKED, KEY_RETIREMENT):
            self.enqueue_initial()

    async def reconcile(self, key: tuple[str, str]) -> ReconcileResult:
        """Reverifies an artifact if its verdict is missing or outdated, and schedules the next check."""
        domain, subject = key
        spec = _read_artifact(self.state, domain, subject)
        verdict = recorded_verdict(self.state, domain, subject, spec) if spec is not None else None
        now_ms = wall_clock_ms()
        if verdict is None or is_stale(self.state, domain, verdict, now_ms) or self._has_former_signature(verdict):
            return await self._verify(domain, subject)
        if any(
            self.state.keys.has_restrictions(finding.signer) or finding.reason in _MISSING_BLOB_REASONS
            for finding in verdict.findings
        ):
            # A summary's signing key may have been revoked or retired, or a missing blob may have arrived.
            outcome = await self._verify(domain, subject)
            if callable(outcome):
                return outcome
        missing_image = next((finding for finding in verdict.findings if finding.reason == IMAGE_NOT_STORED), None)
        if spec is not None and missing_image is not None and self.has_authority(domain):
            # Poll, because a payload's arrival does not produce a commit.
            is_changed = await self._images.find_problem(domain, spec) != missing_image
            return await self._verify(domain, subject) if is_changed else MAX_RECHECK_INTERVAL_S
        if not verdict.HasField("expire_time"):
            return None
        return min(MAX_RECHECK_INTERVAL_S, (verdict.expire_time.ToMilliseconds() - now_ms) / 1000)

    async def verify_now(self, domain: str, subject: str) -> None:
        """Verifies an artifact and records the verdict if it changed. Leader only. Raises journal errors."""
        outcome: ReconcileResult = None
        with self.queue.attempt((domain, subject)):
            outcome = await self._verify(domain, subject)
        if callable(outcome):
            await self.replica.journal().submit(outcome)

    async def compute_verdict(
        self, domain: str, spec: artifact_pb2.ArtifactSpec, now_ms: int, for_domain: str = "", subject: str = ""
    ) -> artifact_pb2.ArtifactVerdict:
        """Computes an unsigned verdict without recording it.

        Args:
            domain: The artifact's domain.
            spec: The artifact's spec.
            now_ms: The verification time, as Unix time in milliseconds.
            for_domain: A descendant domain whose trust settings to use. Defaults to `domain`.
            subject: The subject under which `spec` is stored, if any.
        """
        trust_domain = for_domain or domain
        trust = load_supply_trust(self.state, trust_domain)
        blobs = {
            blob.digest: document
            for blob in get_referenced_blobs(spec)
            if (document := await self._read_blob(domain, blob)) is not None
        }
        stored = self.state.winner(Key(domain, subject, ARTIFACT))
        written_ms = hlc_to_ms(stored.hlc) if stored and stored.body() == spec else None
        summary_trust = collect_summary_trust(self.state, trust_domain, written_ms)
        verification = await asyncio.to_thread(verify_artifact, spec, trust, blobs, now_ms, *summary_trust)
        if verification.state == artifact_pb2.VERIFICATION_STATE_VERIFIED:
            verification = await self._check_release_claims(verification, domain, spec)
        return build_verdict(verification, spec, trust.digest, self.controller_id, now_ms)

    async def _check_release_claims(
        self, verification: Verification, domain: str, spec: artifact_pb2.ArtifactSpec
    ) -> Verification:
        """Checks that the declared platforms and version belong to the digest that the evidence verified."""
        unverifiable = artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE
        if (problem := await self._images.find_problem(domain, spec)) is not None:
            is_mismatch = problem.reason == IMAGE_MISMATCH
            state = artifact_pb2.VERIFICATION_STATE_FAILED if is_mismatch else unverifiable
            return verification.with_finding(problem, state)
        if artifact_pb2.REQUIREMENT_VERSION in verification.fulfilled:
            return verification
        finding = partial(artifact_pb2.Finding, evidence="policy")
        index = ReleaseIndex(self.state)
        if reason := unsigned_version_reason(index, domain, spec, verification.fulfilled):
            return verification.with_finding(finding(reason="VERSION_NOT_SIGNED", message=reason), unverifiable)
        caveat = finding(reason="VERSION_NOT_PROVED", message=VERSION_NOT_PROVED)
        return verification.with_finding(caveat, verification.state)

    async def _verify(self, domain: str, subject: str) -> ReconcileResult:
        """Verifies an artifact. Returns a write callback if the verdict changed."""
        spec = _read_artifact(self.state, domain, subject)
        if spec is None or not self.has_authority(domain):
            return None
        verdict = await self.compute_verdict(domain, spec, wall_clock_ms(), subject=subject)
        previous_verdict = recorded_verdict(self.state, domain, subject, spec)
        if not self._needs_write(previous_verdict, verdict):
            return MAX_RECHECK_INTERVAL_S
        if verdict.state == artifact_pb2.VERIFICATION_STATE_VERIFIED:
            uri = f"souverix:{get_policy_name(domain)}"
            verdict.summary = sign_summary(spec, verdict, uri, self.replica.signer)
        return partial(self._write, domain=domain, subject=subject, verdict=verdict)

    def _needs_write(
        self, previous: artifact_pb2.ArtifactVerdict | None, verdict: artifact_pb2.ArtifactVerdict
    ) -> bool:
        return previous is None or not is_same_verdict(previous, verdict) or self._has_former_signature(previous)

    def _has_former_signature(self, verdict: artifact_pb2.ArtifactVerdict) -> bool:
        """Returns whether the summary was signed by a revoked controller, or with this controller's former key."""
        if not verdict.summary:
            return False
        if verdict.verifier != self.controller_id:
            return is_revoked(self.state, verdict.verifier)
        return self.replica.signer.key_id.encode() not in verdict.summary

    def _write(self, proposal: Proposal, domain: str, subject: str, verdict: artifact_pb2.ArtifactVerdict) -> None:
        current_spec = _read_artifact(proposal, domain, subject)
        if current_spec is None or spec_digest(current_spec) != verdict.spec_digest:
            return
        previous_verdict = recorded_verdict(proposal, domain, subject, current_spec)
        if self._needs_write(previous_verdict, verdict):
            key = Key(domain, subject, ARTIFACT_VERDICT)
            proposal.write(*key, verdict, principal=self.principal)

    async def _read_blob(self, domain: str, reference: observation_pb2.BlobRef) -> bytes | None:
        """Reads an artifact's blob, or returns None if it is not stored locally or the domain may not access it."""
        table, own_domain = self.state.authority, self.replica.config.controller.domain
        if not table.is_within(own_domain, domain):
            owners = await self._blobs.owners.uploaded.find_owning_domains(reference.digest)
            if not can_access_content(self.state, own_domain, table.list_subtree(domain), reference.digest, owners):
                return None
        with contextlib.suppress(BlobStoreError):
            return await self._blobs.assemble(chunk_digests(reference), reference.size_bytes)
        return None


def _read_artifact(state_view: StateView, domain: str, subject: str) -> artifact_pb2.ArtifactSpec | None:
    if not exists(state_view, domain, subject):
        return None
    spec: artifact_pb2.ArtifactSpec | None = ARTIFACT.read(state_view, domain, subject)
    return spec
