"""Builds the preview of an import from a dry run.

Every changed resource is accounted for in one of three ways: it is listed, counted by collection, or counted as
unrelated to this controller's subtree. The limits apply per kind, so that many changes of one kind cannot hide another.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Final

from controller.features.peers.review.changes import ResourceDiff, read_verdict
from controller.features.peers.review.restarts import predict_restarts
from controller.features.peers.review.revisions import MAX_VERSIONS, list_delivered_revisions
from controller.features.policies.restarts import FindPayload
from controller.fleet.audit.changes import truncate_value
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.revisions.merges import write_merge
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.domain_rollouts import RECORD_COLLECTIONS
from controller.fleet.rollouts.preconditions import find_site_revision
from controller.fleet.supply.platforms import get_required_payloads, release_contents
from controller.fleet.supply.release_index import ReleaseIndex
from controller.replica.replica import Replica
from controller.sync.bundle.dry_run import MAX_RETAINED_SUBJECTS, DryRun
from controller.sync.bundle.resources import Resource, find_relinked, find_resource
from federation.events.aspects import ARTIFACT, REVOCATION
from federation.writes.proposal import Proposal
from souverix.formatting import format_count
from souverix.payloads.transfers import Payloads
from souverix.trust.digests import is_digest
from souverix.v1 import controller_pb2

#: Maximum number of listed resources of one kind, and maximum total size of their diffs.
MAX_CHANGES_PER_KIND: Final = 100
MAX_FIELD_BYTES_PER_KIND: Final = 256 * 1024

#: Maximum number of collections in `ImportPreview.unlisted`. Only a faulty peer can write to more.
MAX_COLLECTIONS: Final = 100

#: Number of subjects to process before yielding to the event loop.
SUBJECTS_PER_SLICE: Final = 1000

#: The collections of an ancestor domain that have no effect on its descendants.
_UNINHERITED_COLLECTIONS: Final = frozenset(
    {"attention", "commands", "conflicts", "enrollments", "jobruns", "join-tokens", "nodes", "relationships", "runs"}
)

#: Version claims have digests as names. The artifact that makes the claim is listed instead.
_CLAIMS: Final = "releases"


class ImportReview:
    """Describes what the volumes in `dry_run` would change on `replica`."""

    def __init__(self, replica: Replica, dry_run: DryRun, payloads: Payloads, find_payload: FindPayload) -> None:
        self._replica, self._dry_run = replica, dry_run
        self._payloads, self._find_payload = payloads, find_payload
        self._before, self._after = replica.state, dry_run.state
        self._domain = replica.config.controller.domain
        self._preview = controller_pb2.ImportPreview()
        self._listed_counts: Counter[int] = Counter()
        self._field_bytes: Counter[int] = Counter()
        self._unlisted_counts: Counter[str] = Counter()

    async def build(self) -> controller_pb2.ImportPreview:
        """Returns the preview. Call it once. Raises `OSError` if the payload store cannot be read."""
        preview = self._preview
        principals_by_resource = await self._group_changes()
        related = []
        for resource, principals in sorted(principals_by_resource.items(), key=_get_rank):
            await asyncio.sleep(0)
            if not self._is_related(resource):
                preview.unrelated_count += 1
                continue
            related.append(resource)
            if not await self._try_list(resource, principals):
                self._unlisted_counts[self._get_counted_collection(resource)] += 1
        await self._count_discarded(principals_by_resource.keys())
        preview.changes.sort(key=lambda change: (change.kind, change.name))
        for collection, count in sorted(self._unlisted_counts.most_common(MAX_COLLECTIONS)):
            preview.unlisted.add(collection=collection, count=count)
        preview.warnings.extend(self._iter_warnings())
        # A child cannot change what this controller's nodes run, and its own nodes have acted already.
        if self._dry_run.is_from_parent:
            await self._dry_run.submit(partial(_write_merges, resources=related))
            await self._add_revisions(related)
            await predict_restarts(self._replica, self._after, related, self._find_payload, preview)
        return preview

    async def _group_changes(self) -> dict[Resource, set[str]]:
        """Returns the changed resources whose values were retained, with the principals that wrote them."""
        principals_by_resource: defaultdict[Resource, set[str]] = defaultdict(set)
        for resource in find_relinked(self._before, self._after, self._domain):
            principals_by_resource[resource] = set()
        for index, (subject, principals) in enumerate(self._dry_run.changed.items()):
            if not index % SUBJECTS_PER_SLICE:
                await asyncio.sleep(0)
            principals_by_resource[find_resource(*subject)] |= principals
        return principals_by_resource

    async def _count_discarded(self, counted: Iterable[Resource]) -> None:
        seen, is_incomplete = set(counted), False
        for index, subject in enumerate(self._dry_run.discarded):
            if not index % SUBJECTS_PER_SLICE:
                await asyncio.sleep(0)
            resource = find_resource(*subject)
            is_related = self._dry_run.is_in_subtree(resource.domain)
            is_incomplete |= is_related
            if resource in seen:
                continue
            seen.add(resource)
            if is_related:
                self._unlisted_counts[resource.collection] += 1
            else:
                self._preview.unrelated_count += 1
        if is_incomplete:
            self._preview.warnings.append(
                f"the bundle changes more than {MAX_RETAINED_SUBJECTS} nodes or commands; the "
                "remaining ones were counted, but not examined"
            )

    def _get_counted_collection(self, resource: Resource) -> str:
        """Returns the collection that counts an unlisted resource. A child's report on a rollout is not an edit."""
        is_report = (
            resource.collection in RECORD_COLLECTIONS
            and not self._dry_run.is_from_parent
            and resource not in self._dry_run.changed
        )
        return "runs" if is_report else truncate_value(resource.collection)

    def _is_related(self, resource: Resource) -> bool:
        """Returns whether a resource can affect this controller's subtree."""
        if self._dry_run.is_in_subtree(resource.domain):
            return True
        if resource.collection == "nodes":
            return self._has_node(resource.subject)
        if resource.collection == "revocations" and (spec := REVOCATION.read(self._after, *resource)):
            kind, _, name = (spec.certificates.identity.principal or spec.principal).partition(":")
            return kind != "node" or self._has_node(f"nodes/{name}")
        return resource.collection not in _UNINHERITED_COLLECTIONS

    def _has_node(self, subject: str) -> bool:
        """Returns whether a node belongs or has belonged to this controller's subtree."""
        return any(map(self._dry_run.is_in_subtree, self._after.domains_of_subject.get(subject, ())))

    async def _try_list(self, resource: Resource, principals: set[str]) -> bool:
        """Lists a resource. Returns False if it has only bookkeeping changes, or if its kind is at the limit."""
        is_foreign_node = resource.collection == "nodes" and not self._dry_run.is_in_subtree(resource.domain)
        if is_foreign_node or resource.collection == _CLAIMS:
            return False
        change = ResourceDiff(self._before, self._after, self._domain, resource).describe(principals)
        if change is None:
            return False
        # Conflicts have a second allowance, because they replace local edits.
        limit = MAX_CHANGES_PER_KIND * (2 if change.conflicts else 1)
        if self._listed_counts[change.kind] >= limit:
            return False
        self._listed_counts[change.kind] += 1
        self._limit_fields(change)
        is_deleted = change.operation == controller_pb2.BUNDLE_OPERATION_DELETE
        if change.kind == controller_pb2.BUNDLE_CHANGE_KIND_RELEASE and not is_deleted:
            await self._describe_release(resource, change.release)
        self._preview.changes.append(change)
        return True

    def _limit_fields(self, change: controller_pb2.BundleChange) -> None:
        for index, field in enumerate(change.fields):
            self._field_bytes[change.kind] += field.ByteSize()
            if self._field_bytes[change.kind] > MAX_FIELD_BYTES_PER_KIND:
                change.omitted_field_count += len(change.fields) - index
                del change.fields[index:]
                return

    async def _describe_release(self, artifact: Resource, release: controller_pb2.BundleRelease) -> None:
        if (spec := ARTIFACT.read(self._after, *artifact)) is None:
            return
        release.component, release.version = map(truncate_value, (spec.component, spec.version))
        if verdict := read_verdict(self._after, artifact):
            release.verification = verdict.state
            signers = {finding.signer for finding in verdict.findings if finding.valid} - {""}
            release.signers.extend(map(truncate_value, sorted(signers)))
        digests = chain.from_iterable(map(get_required_payloads, release_contents(spec)))
        for digest in filter(is_digest, set(digests)):
            stored_bytes = (await self._payloads.stat(digest)).stored_bytes
            release.size_bytes += max(stored_bytes, self._dry_run.stored_bytes.get(digest, 0))

    async def _add_revisions(self, resources: Iterable[Resource]) -> None:
        histories = {
            resource.name: read_policy_history(self._after, resource.domain, resource.id, self._domain)
            for resource in resources
            if resource.collection == "policies" and self._after.authority.is_within(self._domain, resource.domain)
        }
        index = ReleaseIndex(self._after)
        listed_names = {change.name for change in self._preview.changes}
        for delivered in list_delivered_revisions(histories.values()):
            history = histories[delivered.policy]
            artifacts = self._iter_new_artifacts(index, history, delivered.revision)
            unlisted = (artifact for artifact in artifacts if artifact.name not in listed_names)
            for artifact in islice(unlisted, MAX_VERSIONS):
                await self._describe_release(artifact, delivered.earlier_releases.add())
            if history.is_staged or history.awaits_approval or delivered.earlier_releases:
                self._preview.revisions.append(delivered)

    def _iter_new_artifacts(self, index: ReleaseIndex, history: PolicyHistory, revision_id: str) -> Iterator[Resource]:
        """Yields the artifacts of the versions that a revision declares, and that the domain does not get already."""
        before = read_policy_history(self._before, history.owner, history.policy, self._domain)
        old_versions = _get_versions(find_site_revision(before).revision)
        for component, version in sorted(_get_versions(history.find(revision_id)) - old_versions):
            for artifact in index.artifacts(self._domain, version, component):
                yield Resource(artifact.claim.domain, artifact.subject)

    def _iter_warnings(self) -> Iterator[str]:
        if self._after.validity.needs_rebuild:
            yield (
                "the bundle invalidates events that this controller has already applied; the import "
                "also reverts their changes, which are not listed"
            )
        waiting_count = sum(
            self._after.received(stream) - max(self._after.streams[stream].applied, self._before.received(stream))
            for stream in self._after.blocked
        )
        if waiting_count > 0:
            yield (
                f"the import stores {format_count(waiting_count, 'event')} that cannot be applied "
                "yet; their changes are not listed"
            )


def _get_versions(revision: Revision | None) -> set[tuple[str, str]]:
    components = revision.spec.components.items() if revision else ()
    return {(name, spec.target_version) for name, spec in components if spec.target_version}


def _write_merges(proposal: Proposal, resources: Iterable[Resource]) -> None:
    """Writes the merge revisions that would follow the import, so that the preview has their restarts."""
    for resource in resources:
        if resource.collection == "policies" and not proposal.signing_blocked:
            write_merge(proposal, resource.domain, resource.id)


def _get_rank(item: tuple[Resource, set[str]]) -> tuple[bool, Resource]:
    """Sorts nodes last, so that they cannot crowd out other resources of the same kind, such as domains."""
    return item[0].collection == "nodes", item[0]
