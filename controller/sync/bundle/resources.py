"""Maps a bundle's events to the resources that users know, for import previews and export summaries."""

import heapq
from collections import defaultdict
from collections.abc import Collection
from typing import Final, NamedTuple

from controller.fleet.audit.entries import UNAUDITED_ASPECTS
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.revisions.history import HISTORY_COLLECTIONS, get_policy_for_key
from controller.fleet.revisions.sites import find_site
from controller.fleet.rollouts.domain_rollouts import RECORD_COLLECTIONS
from controller.fleet.rollouts.jobs import job_for_key
from federation.events.aspects import EXISTENCE
from federation.events.codec import EventDecoder, stream_from_message
from federation.events.identifiers import Key, Lane
from federation.rules.authority import AuthorityTable
from federation.state.state import FederationState
from federation.writes.batch_verification import try_decode_batch
from souverix.internal.v1 import event_pb2
from souverix.v1 import controller_pb2

#: The collections whose resources are always listed by name, in the order of `BundleChangeKind`.
KINDS: Final = {
    "policies": controller_pb2.BUNDLE_CHANGE_KIND_POLICY,
    "artifacts": controller_pb2.BUNDLE_CHANGE_KIND_RELEASE,
    "commands": controller_pb2.BUNDLE_CHANGE_KIND_COMMAND,
    "jobs": controller_pb2.BUNDLE_CHANGE_KIND_JOB,
    "bindings": controller_pb2.BUNDLE_CHANGE_KIND_ROLE_BINDING,
    "revocations": controller_pb2.BUNDLE_CHANGE_KIND_REVOCATION,
}

#: Maximum number of names per collection in an export summary.
MAX_EXPORTED_NAMES: Final = 20

_SUBJECT_PREFIXES: Final = {f"{name}/".encode() for name in (*KINDS, *HISTORY_COLLECTIONS)}


class Resource(NamedTuple):
    """A resource, identified by its domain and its main subject."""

    domain: str
    subject: str

    @property
    def collection(self) -> str:
        """The collection, such as "policies"."""
        return self.subject.partition("/")[0]

    @property
    def id(self) -> str:
        """The ID within the collection."""
        return self.subject.partition("/")[2]

    @property
    def name(self) -> str:
        """The name that the API uses."""
        return audit_resource_name(self.domain, self.subject)

    def get_reader(self, tree: AuthorityTable, domain: str) -> str:
        """Returns the topmost domain in the subtree of `domain` that takes part in the resource's rollouts."""
        return self.domain if tree.is_within(self.domain, domain) else domain


def find_resource(domain: str, subject: str) -> Resource:
    """Returns the resource that a subject belongs to: for example, a revision's policy or a delivery's command."""
    key = Key(domain, subject, EXISTENCE)
    if job := job_for_key(key):
        return Resource(job[0], f"jobs/{job[1]}")
    if policy := get_policy_for_key(key):
        return Resource(policy[0], f"policies/{policy[1]}")
    if subject.startswith("commands/"):
        return Resource(domain, "/".join(subject.split("/")[:2]))
    return Resource(domain, subject)


def find_relinked(before: FederationState, after: FederationState, domain: str) -> set[Resource]:
    """Returns the policies and jobs whose rollouts in `domain` change because of its new ancestors or sync modes.

    For example, a site whose link is no longer manual starts the revisions that were withheld from it.
    """
    owners = (
        owner
        for owner in after.authority.get_path(domain) or ()
        if not before.authority.is_within(domain, owner)
        or find_site(before.authority, owner, domain) != find_site(after.authority, owner, domain)
    )
    return {
        Resource(owner, subject)
        for owner in owners
        for collection in RECORD_COLLECTIONS
        for subject in after.iter_subjects(owner, collection)
    }


class ExportedResources:
    """Collects the resources of the `KINDS` that the rollout records of an export change.

    `ancestors` are the domains upstream of a recipient that is a child. Their streams also carry the commands for their
    own nodes, which are omitted because they have no effect at the recipient.
    """

    def __init__(self, ancestors: Collection[str]) -> None:
        self._ancestors = ancestors
        self._names: defaultdict[str, set[str]] = defaultdict(set)
        self._decoder = EventDecoder()

    def add(self, batch: event_pb2.EventBatch) -> None:
        """Adds the resources that a batch changes."""
        stream = stream_from_message(batch.stream)
        if stream.lane not in (Lane.CONTROL, Lane.STATE):
            return
        # Most batches contain only node reports, and searching them is much faster than decoding them.
        data = batch.SerializeToString()
        if not any(prefix in data for prefix in _SUBJECT_PREFIXES):
            return
        for write in filter(None, try_decode_batch(stream, batch, batch.events[:], self._decoder) or ()):
            resource = find_resource(stream.domain, write.subject)
            if resource.collection == "commands" and stream.domain in self._ancestors:
                continue
            if resource.collection in KINDS and write.aspect not in UNAUDITED_ASPECTS:
                self._names[resource.collection].add(resource.name)

    def summarize(self) -> list[controller_pb2.ResourceCount]:
        """Returns the number of resources in each collection, with the first few names."""
        return [
            controller_pb2.ResourceCount(
                collection=collection, count=len(names), names=heapq.nsmallest(MAX_EXPORTED_NAMES, names)
            )
            for collection in KINDS
            if (names := self._names.get(collection))
        ]
