"""Decides whether an entry may be added to a list of endorsement keys. One key has one name, and one name one key."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.enrollment.hardware import (
    enrolling_domain,
    entry_node_spec,
    entry_subject,
    iter_listings,
    read_key_entry,
)
from controller.fleet.facts import Facts, exists, find_node_home, get_authority_table
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.fields import check_id, check_node_spec
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import ENDORSEMENT_KEY
from souverix.v1.endorsement_pb2 import EndorsementKeySpec

#: Largest entry, so that those of one request fit into a commit.
MAX_ENTRY_BYTES = 1024


class NodeIndex:
    """Finds the entries that name a node. It forgets nothing, and checks each find against the facts."""

    def __init__(self) -> None:
        self._places: dict[str, tuple[tuple[str, str], ...]] = {}

    def note(self, facts: Facts, domain: str, subject: str) -> None:
        """Notes an entry that was written."""
        entry = ENDORSEMENT_KEY.read(facts, domain, subject)
        if entry is not None and (domain, subject) not in (
            known := self._places.get(entry.node, ())
        ):
            self._places[entry.node] = (*known, (domain, subject))

    def entries_of(self, facts: Facts, node: str) -> Iterator[tuple[str, str]]:
        """Yields domain and subject of each entry that names a node."""
        for domain, subject in self._places.get(node, ()):
            entry = read_key_entry(facts, domain, subject)
            if entry is not None and entry.node == node and is_known_domain(facts, domain):
                yield domain, subject


class ImportCheck(NamedTuple):
    """Checks entries for the list of one domain."""

    facts: Facts
    by_node: NodeIndex
    domain: str
    #: As in `ImportEndorsementKeysRequest`.
    replace: bool
    #: Tells whether the caller may see a domain. Messages name no other.
    sees: Callable[[str], bool]

    def problems(self, entries: Sequence[EndorsementKeySpec]) -> dict[int, str]:
        """Returns why entries cannot be listed, by their position."""
        problems, seen = {}, set[str]()
        for position, entry in enumerate(entries):
            subject = entry_subject(entry.fingerprint)
            try:
                _check_form(entry)
                if subject in seen or entry.node in seen:
                    raise WrongState("an earlier entry has the same key or the same node")
                if read_key_entry(self.facts, self.domain, subject) != entry:
                    self._check_lists(entry, subject)
                    self._check_node(entry)
            except (InvalidWrite, WrongState) as error:
                problems[position] = str(error)
            seen |= {subject, entry.node}
        return problems

    def _check_lists(self, entry: EndorsementKeySpec, subject: str) -> None:
        for each in iter_listings(self.facts, entry.fingerprint):
            self._require_own(each.domain, "the key")
        if not self.replace and (old := read_key_entry(self.facts, self.domain, subject)):
            how = "with other labels or tags" if old.node == entry.node else f"for node {old.node}"
            raise WrongState(f"the key is listed {how}; --replace changes that entry")
        for domain, _ in self.by_node.entries_of(self.facts, entry.node):
            self._require_own(domain, f"node {entry.node}")
            if not self.replace:
                raise WrongState(
                    f"node {entry.node} is listed with another key; --replace removes that entry"
                )

    def _require_own(self, domain: str, what: str) -> None:
        if domain != self.domain:
            raise WrongState(f"{what} is listed in {self._named(domain)}; delete it there first")

    def _check_node(self, entry: EndorsementKeySpec) -> None:
        """Raises `WrongState` if the TPM would take the place of a node unasked, or beyond the caller's rights."""
        facts, node = self.facts, entry.node
        site = enrolling_domain(facts, self.domain)
        home = find_node_home(facts, f"nodes/{node}", site)
        if home is None:
            return
        domain = home.domain
        if enrolling_domain(facts, domain) != site or not get_authority_table(facts).is_within(
            domain, self.domain
        ):
            raise WrongState(
                f"the name {node} is taken in {self._named(domain)}; list it there, or choose another name"
            )
        if not exists(facts, domain, f"nodes/{node}"):
            raise WrongState(f"node {node} was deleted, and ids are never used again")
        binding = read_active_binding(facts, domain, node)
        if not self.replace and not (binding and binding.endorsement_key == entry.fingerprint):
            raise WrongState(f"node {node} exists; with --replace, this TPM can become that node")

    def _named(self, domain: str) -> str:
        return domain if self.sees(domain) else "another domain"


def _check_form(entry: EndorsementKeySpec) -> None:
    if not re.fullmatch("[0-9a-f]{64}", entry.fingerprint):
        raise InvalidField("fingerprint", "must be 64 lower-case hexadecimal digits")
    check_id(entry.node, "node")
    check_node_spec(entry_node_spec(entry), "entry")
    if entry.ByteSize() > MAX_ENTRY_BYTES:
        raise InvalidField("labels", f"and tags make the entry larger than {MAX_ENTRY_BYTES} bytes")
