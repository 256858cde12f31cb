"""Tracks which controller may write desired state in each domain, and ranks writes by authority term.

Invariant: every change of a domain's master-of-record raises the domain's term. A write from the new term outranks any
concurrent write from before the change, regardless of timestamps.

A term is a path with one counter for each domain from the root down. Terms are compared lexicographically, and only
within one domain. For example, in the tree global > region > zone:

    event                               zone's term   zone's `since`
    The zone is created.                (1, 1, 1)     (1, 1, 1)
    The region's authority is moved.    (1, 2, 1)     (1, 1, 1)
    The zone's authority is moved.      (1, 2, 2)     (1, 2, 2)

Suppose that the zone's controller is disconnected throughout, and keeps writing at (1, 1, 1). `since` is the term in
which the current master-of-record's tenure started, and its writes from that tenure rank at the current term. After the
second step, the zone's writes therefore rank at (1, 2, 1): a transfer higher in the tree does not demote them. After
the third step they rank at (1, 1, 1), and lose to the writes of the new master-of-record.

Last-write-wins writes that other controllers make during the tenure are promoted in the same way. Otherwise, an
upstream transfer would let the master-of-record's value beat a later write.

Terms serve the same purpose as in Raft (Ongaro and Ousterhout, 2014), but are assigned upstream instead of by election.
Term paths and promotion are specific to Souverix.
"""

import enum
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

from federation.errors import AuthorityError, DomainOutOfScope, WrongState
from federation.events.codec import Term, Write
from souverix.v1 import authority_pb2


class AutonomyPermission(enum.Enum):
    """An autonomy flag, which allows certain writes by a controller that is not the master-of-record."""

    OPERATE = "can_operate_isolated"
    POLICIES = "can_modify_policies"
    VERSIONS = "can_deploy_versions"


class WriteRoute(enum.Enum):
    """Where a write is executed."""

    LOCAL = "local"
    LOCAL_UNCONFIRMED = "local_unconfirmed"
    FORWARD = "forward"


@dataclass(frozen=True, slots=True)
class WriteDecision:
    """Where a write is executed, and the domain's master-of-record."""

    route: WriteRoute
    master_of_record: str


class AuthorityTable:
    """The active authority records and the domain tree that they form.

    The table assumes that domains are only added and never change parents. `federation.rules.acceptance` rejects any
    record that changes the parent of a known domain.

    A retired domain is removed from `records`, and from the results of `list_children` and `list_subtree`, so it is not
    counted, listed or waited for. Its path and terms remain available, because its events must still be checked and
    ranked.
    """

    def __init__(self) -> None:
        #: Authority records of active domains.
        self.records: dict[str, authority_pb2.AuthorityRecord] = {}
        #: Authority records of the domains in `retirements` and their descendants.
        self.retired: dict[str, authority_pb2.AuthorityRecord] = {}
        self.retirements: set[str] = set()
        #: The highest term seen for each domain, including terms of records that lost a conflict.
        self.highest_terms: dict[str, int] = {}
        #: The domains that any record names as its parent. Their own records may not have arrived yet.
        self._parents: set[str] = set()
        self._paths: dict[str, tuple[str, ...] | None] = {}
        self._terms: dict[str, Term] = {}
        self._controllers: dict[str, tuple[str, ...]] = {}
        self._represented_domains: dict[str, frozenset[str]] = {}
        self._domain_by_controller: dict[str, str] = {}
        self._children: dict[str, list[str]] = {}
        self._branches: dict[str, set[str]] = {}

    def put(self, record: authority_pb2.AuthorityRecord) -> None:
        """Makes `record` the active authority record of its domain."""
        domain = record.domain
        is_new_leaf = self.get_record(domain) is None and domain not in self._parents
        self.records[domain] = record
        self._parents.add(record.parent)
        self.observe_term(record)
        if is_new_leaf:
            self._add_leaf_to_caches(record)
        else:
            self._clear_caches()
        if domain in self.retirements or record.parent in self.retired:
            self._remove_subtree(domain)

    def select(self, includes: Callable[[str], bool]) -> AuthorityTable:
        """Returns an independent table with the domains that pass `includes`, which must pass their ancestors too."""
        table = AuthorityTable()
        table.records = {domain: record for domain, record in self.records.items() if includes(domain)}
        table.retired = {domain: record for domain, record in self.retired.items() if includes(domain)}
        table.retirements = set(filter(includes, self.retirements))
        table.highest_terms = {domain: term for domain, term in self.highest_terms.items() if includes(domain)}
        table._parents = set(self._parents)
        return table

    def retire(self, domain: str) -> None:
        """Retires a domain and its descendants, including descendants whose records arrive later."""
        self.retirements.add(domain)
        if domain in self.records:
            self._remove_subtree(domain)

    def get_record(self, domain: str) -> authority_pb2.AuthorityRecord | None:
        """Returns the authority record of an active or retired domain, or None if the domain is unknown."""
        return self.records.get(domain) or self.retired.get(domain)

    def _remove_subtree(self, domain: str) -> None:
        subtree = [domain]
        for member in subtree:
            if member in self.records:
                subtree.extend(self.list_children(member))
                self.retired[member] = self.records.pop(member)
        self._clear_caches()

    def _add_leaf_to_caches(self, record: authority_pb2.AuthorityRecord) -> None:
        """Updates the caches for a new domain. Collections are replaced, because callers may be iterating over them."""
        domain, parent = record.domain, record.parent
        for cache in (self._paths, self._terms, self._controllers):
            cache.pop(domain, None)
        representative = self._get_representative(domain)
        if representative in self._represented_domains:
            self._represented_domains[representative] |= {domain}
        if record.controller in self._domain_by_controller:
            self._domain_by_controller.clear()
        elif self._domain_by_controller and record.controller:
            self._domain_by_controller[record.controller] = domain
        if self._children:
            self._children[parent] = sorted([*self.list_children(parent), domain])
        if self._branches:
            path = self.get_path(domain) or (domain,)
            self._branches[domain] = set(path)
            for ancestor in path[:-1]:
                self._branches[ancestor] = self._branches[ancestor] | {domain}

    def _get_representative(self, domain: str) -> str:
        return next(iter(self.controllers_on_path(domain)), "")

    def _clear_caches(self) -> None:
        self._paths.clear()
        self._terms.clear()
        self._controllers.clear()
        self._represented_domains.clear()
        self._domain_by_controller.clear()
        self._children.clear()
        self._branches.clear()

    def observe_term(self, record: authority_pb2.AuthorityRecord) -> None:
        """Updates the domain's highest known term from `record`, which need not be the active record."""
        self.highest_terms[record.domain] = max(self.highest_terms.get(record.domain, 0), record.term)

    def is_term_known(self, domain: str, term: Term) -> bool:
        """Returns whether this controller has received the authority records that `term` refers to.

        A known term can be higher than the active term, because the writer may have used a record that later lost a
        conflict.
        """
        if term <= self.get_term(domain):
            return True
        return term <= tuple(self.highest_terms[ancestor] for ancestor in self.get_path(domain) or ())

    def get_path(self, domain: str) -> tuple[str, ...] | None:
        """Returns the domain IDs from the root down to `domain`, or None if part of the path is unknown."""
        if domain in self._paths:
            return self._paths[domain]
        path: list[str] = []
        ancestor = domain
        while ancestor not in path:
            record = self.get_record(ancestor)
            if record is None:
                self._paths[domain] = None
                return None
            path.append(ancestor)
            if not record.parent:
                root_path = tuple(reversed(path))
                self._paths[domain] = root_path
                return root_path
            ancestor = record.parent
        self._paths[domain] = None
        return None

    def get_term(self, domain: str) -> Term:
        """Returns the domain's current term path, or an empty tuple if its path to the root is unknown."""
        cached = self._terms.get(domain)
        if cached is not None:
            return cached
        term: Term = ()
        for ancestor in self.get_path(domain) or ():
            # A record also contains the ancestors' terms at the time it was written. After a log rollback, these can be
            # newer than the ancestor records in this table.
            record = self.records.get(ancestor) or self.retired[ancestor]
            term = max((*term, record.term), tuple(record.since))
        self._terms[domain] = term
        return term

    def controllers_on_path(self, domain: str) -> tuple[str, ...]:
        """Returns the controllers of `domain` and its ancestors, nearest first.

        If the path to the root is unknown, only the domain's own controller is returned.
        """
        cached = self._controllers.get(domain)
        if cached is not None:
            return cached
        records = (self.get_record(ancestor) for ancestor in reversed(self.get_path(domain) or (domain,)))
        controllers = tuple(record.controller for record in records if record is not None and record.controller)
        self._controllers[domain] = controllers
        return controllers

    def has_controller(self, domain: str) -> bool:
        """Returns whether a controller of its own has joined an active or retired domain."""
        record = self.get_record(domain)
        return record is not None and bool(record.controller)

    def find_awaiting_domain(self, domain: str) -> str:
        """Returns the nearest active domain on the path of `domain` that awaits its controller, or an empty string."""
        records = map(self.records.get, reversed(self.get_path(domain) or ()))
        return next((record.domain for record in records if record is not None and record.awaits_controller), "")

    def find_domains_represented_by(self, controller: str) -> frozenset[str]:
        """Returns the domain that `controller` serves, plus the descendant domains that have no closer controller."""
        domains = self._represented_domains.get(controller)
        if domains is None:
            domains = self._represented_domains[controller] = frozenset(
                domain for domain in self.records if self._get_representative(domain) == controller
            )
        return domains

    def rank_term(self, domain: str, write: Write) -> Term:
        """Returns the authority term to use when ranking `write` against concurrent writes.

        A write made during the current master-of-record's tenure is promoted to the current term if it came from the
        master-of-record, or from another controller under last-write-wins. All other writes keep their original term,
        including writes by a competing master-of-record. An unknown term ranks lowest, so that a writer gains nothing
        by inventing one.
        """
        record = self.get_record(domain)
        if record is None:
            return write.term
        if not self.is_term_known(domain, write.term):
            return ()
        is_by_master_of_record = not write.unconfirmed and write.origin.controller == record.master_of_record
        if not (is_by_master_of_record or write.by_non_master):
            return write.term
        tenure_start_term = tuple(record.since)
        # Also compare the domain's own counter. A write from before the transfer may carry a newer ancestor term than
        # the transfer record does.
        if write.term >= tenure_start_term and write.term[-1:] >= tenure_start_term[-1:]:
            return max(self.get_term(domain), write.term)
        return write.term

    def list_upstream_controllers(self, controller: str) -> tuple[str, ...]:
        """Returns the controllers upstream of `controller`, nearest first. An unknown controller has none."""
        domain = self.find_domain_served_by(controller)
        return self.controllers_on_path(domain)[1:] if domain else ()

    def is_within(self, domain: str, ancestor: str) -> bool:
        """Returns whether `domain` is `ancestor` or one of its descendants."""
        if domain == ancestor:
            return True
        path = self.get_path(domain)
        return path is not None and ancestor in path

    def list_children(self, domain: str) -> Sequence[str]:
        """Returns the sorted IDs of the domain's direct children."""
        if not self._children:
            for child in sorted(self.records):
                self._children.setdefault(self.records[child].parent, []).append(child)
        return self._children.get(domain, ())

    def list_subtree(self, domain: str) -> list[str]:
        """Returns the domain and all its descendants, parents first."""
        subtree = [domain]
        for parent in subtree:
            subtree.extend(self.list_children(parent))
        return subtree

    def get_branch(self, domain: str) -> Collection[str]:
        """Returns the domain with all its ancestors and descendants, including retired ones, in no particular order."""
        if not self._branches:
            for member in (*self.records, *self.retired):
                path = self.get_path(member) or ()
                self._branches.setdefault(member, {member}).update(path)
                for ancestor in path:
                    self._branches.setdefault(ancestor, {ancestor}).add(member)
        return self._branches.get(domain) or (domain,)

    def list_related(self, domains: Iterable[str]) -> list[str]:
        """Returns the sorted IDs of the active domains among `domains`, their ancestors and their descendants."""
        related = set[str]().union(*map(self.get_branch, domains))
        return sorted(filter(self.records.__contains__, related))

    def find_domain_served_by(self, controller: str) -> str | None:
        """Returns the domain that a controller serves, or None if the controller is unknown."""
        if not self._domain_by_controller:
            records = [*self.records.values(), *self.retired.values()]
            self._domain_by_controller = {
                record.controller: record.domain for record in reversed(records) if record.controller
            }
        return self._domain_by_controller.get(controller)

    def is_master_of_record(self, controller: str, domain: str) -> bool:
        """Returns whether `controller` is the domain's master-of-record and no transfer is pending."""
        record = self.records.get(domain)
        return record is not None and record.master_of_record == controller and record.next_master in ("", controller)

    def decide_write(self, controller: str, own_domain: str, domain: str, *, link_up: bool) -> WriteDecision:
        """Decides whether a desired-state write is executed locally or forwarded to the master-of-record.

        Args:
            controller: The ID of this controller.
            own_domain: The domain that this controller serves.
            domain: The domain being written to.
            link_up: Whether the write can currently be forwarded to the master-of-record.

        Raises:
            AuthorityError: If the write can be neither executed locally nor forwarded.
            DomainOutOfScope: If the write cannot be forwarded and `domain` is outside this controller's subtree.
            WrongState: If the domain is retired or its authority is being transferred.
        """
        if domain in self.retired:
            raise WrongState(f"domain {domain} is retired and no longer accepts writes", domain=domain)
        record = self.records.get(domain)
        if record is None:
            raise AuthorityError(
                f"domain {domain} not found (no authority record): either it does not exist, or this "
                "controller has not synced with its parent yet",
                domain=domain,
            )
        master_of_record = record.master_of_record
        if master_of_record == controller:
            if record.next_master and record.next_master != controller:
                raise WrongState(
                    f"authority for domain {domain} is being transferred to {record.next_master}; "
                    "retry on that controller",
                    domain=domain,
                    master_of_record=record.next_master,
                )
            return WriteDecision(WriteRoute.LOCAL, master_of_record)
        if link_up:
            return WriteDecision(WriteRoute.FORWARD, master_of_record)
        if not self.is_within(domain, own_domain):
            # Forwarding would not help either: a controller may forward writes only for its own subtree.
            raise DomainOutOfScope(
                f"{controller} cannot write to domain {domain}, which is outside the subtree of "
                f"{own_domain}; send the request to the master-of-record, {master_of_record}",
                domain=domain,
                master_of_record=master_of_record,
            )
        # The caller checks that the autonomy flags permit the specific change.
        if own_domain in self.records:
            return WriteDecision(WriteRoute.LOCAL_UNCONFIRMED, master_of_record)
        raise AuthorityError(
            f"cannot write to domain {domain}: its master-of-record {master_of_record} is unreachable, and "
            f"{controller} is not permitted to write autonomously",
            domain=domain,
            master_of_record=master_of_record,
        )


def has_or_awaits_controller(record: authority_pb2.AuthorityRecord) -> bool:
    """Returns whether a domain has its own controller, or is declared to get one."""
    return bool(record.controller) or record.awaits_controller


def next_authority_record(
    current: authority_pb2.AuthorityRecord,
    to_controller: str,
    *,
    reason: str,
    parent_term: Term,
    force: bool = False,
    is_released: bool = False,
) -> authority_pb2.AuthorityRecord:
    """Returns the authority record that starts, completes or cancels a transfer.

    A transfer stays pending until it is forced or the master-of-record releases the domain. Transferring to the current
    master-of-record cancels a pending transfer, which raises the term but leaves `since` unchanged.

    Args:
        current: The domain's active authority record.
        to_controller: The new master-of-record.
        reason: The operator's reason for the transfer.
        parent_term: The parent domain's current term path.
        force: Whether to complete the transfer without waiting for a release.
        is_released: Whether the current master-of-record has released the domain.
    """
    record = authority_pb2.AuthorityRecord()
    record.CopyFrom(current)
    record.reason = reason
    record.forced = force
    changes_controller = to_controller != current.master_of_record
    if changes_controller and not (force or is_released):
        record.next_master = to_controller
        return record
    record.next_master = ""
    record.term = current.term + 1
    if changes_controller:
        record.master_of_record = to_controller
        record.since[:] = (*parent_term, record.term)
    return record
