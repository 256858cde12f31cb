"""Decides which controller may declare desired state in which domain.

`AuthorityTable` holds the authority records in force. It does not check whether a link is up; the caller passes that
in.

A domain's term is the path of terms from the root to the domain. Terms are compared lexicographically, and only within
one domain. A record's `since` is the term in which the unbroken tenure of its master began. The master's events
from then on rank at the current term. So a change of authority higher in the tree does not demote a domain whose master
stayed the same. Under the strategy last-write-wins this holds for the events of other writers, too. Otherwise such a
change would lift the master's value above a later one.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from federation.errors import AuthorityError, OutOfReach, WrongState
from federation.events.codec import Term, Write
from souverix.v1 import authority_pb2


class Permission(enum.Enum):
    """The autonomy flag that lets a controller write an aspect although it is not the master-of-record."""

    OPERATE = "can_operate_isolated"
    POLICIES = "can_modify_policies"
    VERSIONS = "can_deploy_versions"


class Placement(enum.Enum):
    """Where a write is executed."""

    LOCAL = "local"
    LOCAL_UNCONFIRMED = "local_unconfirmed"
    FORWARD = "forward"


@dataclass(frozen=True, slots=True)
class WriteDecision:
    """Where a write is executed, and the domain's master-of-record."""

    place: Placement
    master: str


class AuthorityTable:
    """The authority records in force and the domain tree that they form.

    Assumption: domains are only added and keep their parents. `federation.rules.acceptance` refuses a record that names
    another parent for a known domain.

    A retired domain leaves `records`, and the tree that `children_of` and `subtree_of` walk. So whoever counts, lists
    or waits for domains does not see it. It keeps its path and its terms, because its events are still checked and
    ranked.
    """

    def __init__(self) -> None:
        #: The records of the domains that are not retired.
        self.records: dict[str, authority_pb2.AuthorityRecord] = {}
        #: The records of the domains in `retirements`, and of all below them.
        self.retired: dict[str, authority_pb2.AuthorityRecord] = {}
        self.retirements: set[str] = set()
        #: domain -> the highest term of all its records, also of those that lost against a concurrent one.
        self.highest_terms: dict[str, int] = {}
        self._paths: dict[str, tuple[str, ...] | None] = {}
        self._terms: dict[str, Term] = {}
        self._controllers: dict[str, tuple[str, ...]] = {}
        self._represented: dict[str, frozenset[str]] = {}
        self._served: dict[str, str] = {}
        self._children: dict[str, list[str]] = {}

    def put(self, record: authority_pb2.AuthorityRecord) -> None:
        """Puts a record in force."""
        domain = record.domain
        self.records[domain] = record
        self.note_term(record)
        self._clear_caches()
        if domain in self.retirements or record.parent in self.retired:
            self._remove_subtree(domain)

    def retire(self, domain: str) -> None:
        """Retires a domain and all below it, also those whose records arrive later."""
        self.retirements.add(domain)
        if domain in self.records:
            self._remove_subtree(domain)

    def record_of(self, domain: str) -> authority_pb2.AuthorityRecord | None:
        """Returns the record of a domain, retired or not. None: its id is not known here."""
        return self.records.get(domain) or self.retired.get(domain)

    def _remove_subtree(self, domain: str) -> None:
        removed = [domain]
        for each in removed:
            if each in self.records:
                removed.extend(self.children_of(each))
                self.retired[each] = self.records.pop(each)
        self._clear_caches()

    def _clear_caches(self) -> None:
        self._paths.clear()
        self._terms.clear()
        self._controllers.clear()
        self._represented.clear()
        self._served.clear()
        self._children.clear()

    def note_term(self, record: authority_pb2.AuthorityRecord) -> None:
        """Notes the term of a record, whether or not it is in force."""
        self.highest_terms[record.domain] = max(
            self.highest_terms.get(record.domain, 0), record.term
        )

    def is_known(self, domain: str, term: Term) -> bool:
        """Tells whether a controller that knows no other records can have written under a term.

        Such a controller may have known a record that lost later, together with newer ones of the domains above.
        """
        if term <= self.term_of(domain):
            return True
        return term <= tuple(self.highest_terms[at] for at in self.path_of(domain) or ())

    def path_of(self, domain: str) -> tuple[str, ...] | None:
        """Returns the domains from the root to this one, or None while a part of the path is unknown."""
        if domain in self._paths:
            return self._paths[domain]
        path: list[str] = []
        at = domain
        while at not in path:
            record = self.record_of(at)
            if record is None:
                self._paths[domain] = None
                return None
            path.append(at)
            if not record.parent:
                found = tuple(reversed(path))
                self._paths[domain] = found
                return found
            at = record.parent
        self._paths[domain] = None
        return None

    def term_of(self, domain: str) -> Term:
        """Returns the term path in force. Empty while the path to the root is unknown."""
        known = self._terms.get(domain)
        if known is not None:
            return known
        term: Term = ()
        for at in self.path_of(domain) or ():
            # A record also holds the terms above it, as its writer knew them. After a log was set back, these can be
            # newer than the terms known here.
            record = self.records.get(at) or self.retired[at]
            term = max((*term, record.term), tuple(record.since))
        self._terms[domain] = term
        return term

    def controllers_above(self, domain: str) -> tuple[str, ...]:
        """Returns the controllers of the domain and of the domains above it, nearest first.

        While the path to the root is unknown, returns only the controller of the domain itself.
        """
        known = self._controllers.get(domain)
        if known is not None:
            return known
        records = (self.record_of(at) for at in reversed(self.path_of(domain) or (domain,)))
        found = tuple(r.controller for r in records if r is not None and r.controller)
        self._controllers[domain] = found
        return found

    def domains_represented_by(self, controller: str) -> frozenset[str]:
        """Returns the domains for which this controller is the nearest one, in the domain itself or above it."""
        known = self._represented.get(controller)
        if known is None:
            known = self._represented[controller] = frozenset(
                domain
                for domain in self.records
                if (self.controllers_above(domain) or ("",))[0] == controller
            )
        return known

    def rank_term(self, domain: str, write: Write) -> Term:
        """Returns the term at which a write ranks: its own, or the current one if it was made during the present
        tenure, by the master-of-record or, under the strategy last-write-wins, beside it. The write of a rival
        master is neither.
        """
        record = self.record_of(domain)
        if record is None:
            return write.term
        by_master = not write.unconfirmed and write.origin.controller == record.master_of_record
        if not (by_master or write.beside_master):
            return write.term
        since = tuple(record.since)
        # The domain's own term must be compared, too: a write from before the transfer may have known a newer term of
        # a domain above than the transfer did.
        if write.term >= since and write.term[-1:] >= since[-1:]:
            return max(self.term_of(domain), write.term)
        return write.term

    def is_within(self, domain: str, ancestor: str) -> bool:
        """Tells whether `domain` is `ancestor` or below it."""
        if domain == ancestor:
            return True
        path = self.path_of(domain)
        return path is not None and ancestor in path

    def children_of(self, domain: str) -> Sequence[str]:
        """Returns the ids of the domains directly below one, in order."""
        if not self._children:
            for each in sorted(self.records):
                self._children.setdefault(self.records[each].parent, []).append(each)
        return self._children.get(domain, ())

    def subtree_of(self, domain: str) -> list[str]:
        """Returns the domain and all domains below it, parents first."""
        found = [domain]
        for at in found:
            found.extend(self.children_of(at))
        return found

    def domain_served_by(self, controller: str) -> str | None:
        """Returns the domain that a controller serves, or None if no record names the controller."""
        if not self._served:
            records = [*self.records.values(), *self.retired.values()]
            self._served = {r.controller: r.domain for r in reversed(records)}
        return self._served.get(controller)

    def is_decided_by(self, controller: str, domain: str) -> bool:
        """Tells whether a controller is master-of-record of a domain and is not handing it over."""
        record = self.records.get(domain)
        return (
            record is not None
            and record.master_of_record == controller
            and record.next_master in ("", controller)
        )

    def decide_write(
        self, controller: str, own_domain: str, domain: str, *, link_up: bool
    ) -> WriteDecision:
        """Decides where a write of desired state is executed.

        Raises `AuthorityError` if the write can neither be executed here nor forwarded now, `OutOfReach` if it cannot
        be forwarded and the domain is outside this controller's subtree, and `WrongState` during a planned transfer,
        and in a retired domain.
        """
        if domain in self.retired:
            raise WrongState(f"domain {domain} is retired, and takes no writes", domain=domain)
        record = self.records.get(domain)
        if record is None:
            raise AuthorityError(
                f"no authority record for domain {domain} is known here; it arrives with the first sync from the "
                "parent, or the domain does not exist",
                domain=domain,
            )
        master = record.master_of_record
        if master == controller:
            if record.next_master and record.next_master != controller:
                raise WrongState(
                    f"domain {domain} is being handed over to {record.next_master}; retry there",
                    domain=domain,
                    master_of_record=record.next_master,
                )
            return WriteDecision(Placement.LOCAL, master)
        if link_up:
            return WriteDecision(Placement.FORWARD, master)
        if not self.is_within(domain, own_domain):
            # The master would refuse this write over the link, too: a controller forwards writes only for its own
            # subtree.
            raise OutOfReach(
                f"domain {domain} is not in the subtree of {own_domain}, for which alone {controller} takes writes; "
                f"ask {master}, its master-of-record, directly",
                domain=domain,
                master_of_record=master,
            )
        # The caller checks the autonomy flags against what the write changes.
        if own_domain in self.records:
            return WriteDecision(Placement.LOCAL_UNCONFIRMED, master)
        raise AuthorityError(
            f"{master} is master-of-record of domain {domain} and cannot be reached; {controller} has no autonomy "
            "to write in its place",
            domain=domain,
            master_of_record=master,
        )


def next_record(
    current: authority_pb2.AuthorityRecord,
    to_controller: str,
    *,
    reason: str,
    parent_term: Term,
    force: bool = False,
    is_released: bool = False,
) -> authority_pb2.AuthorityRecord:
    """Returns the record that moves a domain to another master.

    The current master must release the domain first, unless the transfer is forced. Until then, the record only begins
    the transfer. A transfer to the current master cancels a pending transfer. Its unbroken tenure still begins
    where it did, and its term ends nevertheless.
    """
    record = authority_pb2.AuthorityRecord()
    record.CopyFrom(current)
    record.reason = reason
    record.forced = force
    is_other = to_controller != current.master_of_record
    if is_other and not (force or is_released):
        record.next_master = to_controller
        return record
    record.next_master = ""
    record.term = current.term + 1
    if is_other:
        record.master_of_record = to_controller
        record.since[:] = (*parent_term, record.term)
    return record
