"""Validates new endorsement key allowlist entries. Keys and node IDs must map one-to-one."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.enrollment.hardware import (
    build_entry_node_spec,
    enrolling_domain,
    get_entry_subject,
    iter_listings,
    read_key_entry,
)
from controller.fleet.state_view import StateView, exists, find_node_placement, get_authority_table
from controller.fleet.twin.domain import is_known_domain
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import ENDORSEMENT_KEY
from federation.limits.nodes import check_node_spec
from federation.limits.values import check_id
from souverix.v1.endorsement_pb2 import EndorsementKeySpec

#: Maximum entry size, chosen so that a full request fits in one commit.
MAX_ENTRY_BYTES = 1024


class NodeKeyIndex:
    """An append-only index from node IDs to allowlist entries. Lookups skip entries that are no longer current."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[tuple[str, str], ...]] = {}

    def add(self, state_view: StateView, domain: str, subject: str) -> None:
        """Indexes an entry after it has been written."""
        entry = ENDORSEMENT_KEY.read(state_view, domain, subject)
        if entry is not None and (domain, subject) not in (entries := self._entries.get(entry.node, ())):
            self._entries[entry.node] = (*entries, (domain, subject))

    def find(self, state_view: StateView, node: str) -> Iterator[tuple[str, str]]:
        """Yields (domain, subject) for each of a node's entries."""
        for domain, subject in self._entries.get(node, ()):
            entry = read_key_entry(state_view, domain, subject)
            if entry is not None and entry.node == node and is_known_domain(state_view, domain):
                yield domain, subject


class KeyImportValidator(NamedTuple):
    """Validates entries before they are imported into a domain's allowlist."""

    state_view: StateView
    by_node: NodeKeyIndex
    domain: str
    #: Whether conflicting entries and existing nodes may be replaced.
    replace: bool
    #: Returns whether the caller may view a domain. Error messages do not reveal other domains' names.
    can_view: Callable[[str], bool]

    def find_problems(self, entries: Sequence[EndorsementKeySpec]) -> dict[int, str]:
        """Returns an error message for each invalid entry, keyed by its index."""
        problems, seen = {}, set[str]()
        for position, entry in enumerate(entries):
            subject = get_entry_subject(entry.fingerprint)
            try:
                _validate_fields(entry)
                if subject in seen or entry.node in seen:
                    raise WrongState("duplicates the key or node of an earlier entry")
                if read_key_entry(self.state_view, self.domain, subject) != entry:
                    self._check_existing_entries(entry, subject)
                    self._check_node(entry)
            except (InvalidWrite, WrongState) as error:
                problems[position] = str(error)
            seen |= {subject, entry.node}
        return problems

    def _check_existing_entries(self, entry: EndorsementKeySpec, subject: str) -> None:
        for listing in iter_listings(self.state_view, entry.fingerprint):
            self._require_same_domain(listing.domain, "the key")
        if not self.replace and (existing_entry := read_key_entry(self.state_view, self.domain, subject)):
            difference = (
                "with different labels or tags"
                if existing_entry.node == entry.node
                else f"for node {existing_entry.node}"
            )
            raise WrongState(f"the key is already registered {difference}; use --replace to update the entry")
        for domain, _ in self.by_node.find(self.state_view, entry.node):
            self._require_same_domain(domain, f"node {entry.node}")
            if not self.replace:
                raise WrongState(
                    f"node {entry.node} is already registered with a different key; use --replace to replace the entry"
                )

    def _require_same_domain(self, domain: str, description: str) -> None:
        if domain != self.domain:
            raise WrongState(
                f"{description} is already registered in {self._describe_domain(domain)}; delete that entry first"
            )

    def _check_node(self, entry: EndorsementKeySpec) -> None:
        """Raises `WrongState` if the node ID is deleted, is out of scope, or would be taken over without `replace`."""
        state_view, node = self.state_view, entry.node
        site = enrolling_domain(state_view, self.domain)
        placement = find_node_placement(state_view, f"nodes/{node}", site)
        if placement is None:
            return
        domain = placement.domain
        if enrolling_domain(state_view, domain) != site or not get_authority_table(state_view).is_within(
            domain, self.domain
        ):
            raise WrongState(
                f"node ID {node} is already in use in {self._describe_domain(domain)}; register the key in that "
                "domain, or choose another ID"
            )
        if not exists(state_view, domain, f"nodes/{node}"):
            raise WrongState(f"node {node} was deleted, and node IDs cannot be reused")
        binding = read_active_binding(state_view, domain, node)
        if not self.replace and not (binding and binding.endorsement_key == entry.fingerprint):
            raise WrongState(f"node {node} already exists; use --replace to allow this TPM to enroll as that node")

    def _describe_domain(self, domain: str) -> str:
        return domain if self.can_view(domain) else "another domain"


def _validate_fields(entry: EndorsementKeySpec) -> None:
    if not re.fullmatch("[0-9a-f]{64}", entry.fingerprint):
        raise InvalidField("fingerprint", "must be 64 lower-case hexadecimal digits")
    check_id(entry.node, "node")
    check_node_spec(build_entry_node_spec(entry), "entry")
    if entry.ByteSize() > MAX_ENTRY_BYTES:
        raise InvalidField("labels", f"and tags make the entry larger than {MAX_ENTRY_BYTES} bytes")
