"""A domain rollout is one domain's part in the rollouts of one policy or job."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from controller.fleet.revisions.sites import find_site
from controller.fleet.state_view import StateView, get_authority_table
from federation.events.aspects import DOMAIN_ROLLOUT
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import DomainRolloutRecord

#: Maps each resource collection that has rollouts to the collection that stores its rollout records.
RECORD_COLLECTIONS: Final = {"policies": "runs", "jobs": "jobruns"}

_SOURCE_COLLECTIONS: Final = {records: sources for sources, records in RECORD_COLLECTIONS.items()}


class DomainRollout(NamedTuple):
    """One domain's part in the rollouts of a policy or job."""

    domain: str
    #: The domain of the policy or job: `domain` or one of its ancestors.
    owner: str
    #: "policies/{id}" or "jobs/{id}".
    subject: str

    @property
    def name(self) -> str:
        """The resource name of the policy or job."""
        return f"domains/{self.owner}/{self.subject}"

    @property
    def share_name(self) -> str:
        """The resource name of this domain's part of the rollout. In the owner domain, this equals `name`."""
        collection = self.subject.partition("/")[0]
        source = self.id if self.is_owner else f"{self.owner}.{self.id}"
        return f"domains/{self.domain}/{collection}/{source}"

    @property
    def id(self) -> str:
        """The ID of the policy or job."""
        return self.subject.partition("/")[2]

    @property
    def is_job(self) -> bool:
        """Whether the domain rollout belongs to a job."""
        return self.subject.startswith("jobs/")

    @property
    def is_owner(self) -> bool:
        """Whether this domain rollout is in the domain of the policy or job."""
        return self.domain == self.owner

    def key_in(self, domain: str) -> Key[DomainRolloutRecord]:
        """Returns the key of a domain's record for the same policy or job."""
        collection = RECORD_COLLECTIONS[self.subject.partition("/")[0]]
        return Key(domain, f"{collection}/{self.owner}.{self.id}", DOMAIN_ROLLOUT)


def parse_record_subject(domain: str, subject: str) -> DomainRollout | None:
    """Returns the domain rollout whose record has this subject, or None for any other subject."""
    collection, _, name = subject.partition("/")
    owner, _, source_id = name.partition(".")
    sources = _SOURCE_COLLECTIONS.get(collection)
    return DomainRollout(domain, owner, f"{sources}/{source_id}") if sources else None


def domain_rollouts_in(state: FederationState, domain: str) -> Iterator[DomainRollout]:
    """Yields a domain's rollout for each policy and job that it declares or inherits, including deleted ones."""
    for owner in state.authority.get_path(domain) or ():
        for collection in RECORD_COLLECTIONS:
            for subject in state.iter_subjects(owner, collection):
                yield DomainRollout(domain, owner, subject)


def iter_owner_rollouts(state: FederationState) -> Iterator[DomainRollout]:
    """Yields the owner domain's rollout for every policy and job, including deleted ones."""
    for collection in RECORD_COLLECTIONS:
        for domain, subject in state.iter_subjects_in_all_domains(collection):
            yield DomainRollout(domain, domain, subject)


def list_finished_revisions(state_view: StateView, domain_rollout: DomainRollout) -> list[str]:
    """Returns the last finished revision of a domain, and of each ancestor up to its site or the owner.

    An ancestor's record also speaks for a subdomain that was created later, and for the nodes that have moved there.
    """
    tree, (domain, owner, _) = get_authority_table(state_view), domain_rollout
    lead_domain = find_site(tree, owner, domain) or owner
    path = (ancestor for ancestor in reversed(tree.get_path(domain) or ()) if tree.is_within(ancestor, lead_domain))
    records = (domain_rollout.key_in(ancestor).read(state_view) for ancestor in path)
    return [record.finished_revision for record in records if record and record.finished_revision]


def holder_domain(holder: str) -> str:
    """Returns the domain part of a slot holder ID, which has the form "domain/controller/incarnation/term"."""
    return holder.partition("/")[0]


def may_hold_slots(state_view: StateView, domain_rollout: DomainRollout) -> bool:
    """Returns whether an ancestor has lent slots towards a domain, and has not got them back."""
    path = get_authority_table(state_view).get_path(domain_rollout.domain) or ()
    records = (domain_rollout.key_in(ancestor).read(state_view) for ancestor in path[:-1])
    return any(
        holder_domain(holder) in path and account.granted > account.returned and not account.is_written_off
        for record in filter(None, records)
        for holder, account in record.downstream.items()
    )
