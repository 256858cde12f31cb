"""The input to admission checks: one client change to one record."""

from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from google.protobuf.message import Message

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.state_view import NodePlacement, StateView, find_node_placement
from controller.readmodel.live_columns import LiveColumns
from controller.replica.writes import WriteContext
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Siblings
from federation.fields.values import read_value
from federation.writes.proposal import Proposal, Savepoint


class ProposalSnapshot:
    """A `StateView` view of a proposal that excludes the writes drafted after `mark`."""

    def __init__(self, proposal: Proposal, savepoint: Savepoint) -> None:
        self.state = proposal.state
        self._proposal = proposal
        #: The keys written after the mark, in order, with their previous values.
        self.replaced = proposal.replaced_since(savepoint)

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """Returns a key's concurrent values as of the savepoint."""
        siblings = self.replaced.get(key)
        return siblings if siblings is not None else self._proposal.siblings(key)

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns a key's winning write as of the savepoint, or None."""
        siblings = self.siblings(key)
        return read_value(key, siblings, self.state.rank) if siblings else None


class RecordChange[B = Any](NamedTuple):
    """A drafted change that has not been committed yet. At least one of `old` and `new` is set."""

    key: Key[B]
    #: The previous value, or None if the resource did not exist.
    old: B | None
    #: The new value, or None if the resource is being deleted.
    new: B | None
    #: The state before this request or batch item.
    before: StateView
    #: Lets a check draft additional writes, which are not checked themselves.
    context: WriteContext
    caller: Caller
    #: The request. For a batch item, this is the whole batch.
    request: Message
    authorizer: Authorizer
    #: The node index, which reflects committed changes only.
    nodes: LiveColumns
    #: The cache for `memoize`.
    computed: dict[Hashable, Any]
    #: The rejection reason for each release reviewed during this request, or "" if the release passed.
    reviews: Mapping[ReviewedRelease, str]

    @property
    def new_value(self) -> B:
        """The new value. Raises `ValueError` if the change is a deletion."""
        if self.new is None:
            raise ValueError(f"{self.key.subject} is being deleted and has no new {self.key.aspect} value")
        return self.new

    @property
    def after(self) -> Proposal:
        """The state including this request's drafted writes."""
        return self.context.proposal

    @property
    def former_placement(self) -> NodePlacement | None:
        """The node's placement before the change, or None if the node has never been in `key.domain`.

        The domain disambiguates between nodes that have the same ID.
        """
        return find_node_placement(self.before, self.key.subject, lived_in=self.key.domain)

    def has_role(self, role: Role, domain: str) -> bool:
        """Returns whether the caller has `role` in `domain`. Always True if RBAC is disabled."""
        return self.authorizer.allows(role, self.caller, domain)

    def require_role(self, role: Role, domain: str, action: str) -> None:
        """Raises `AccessDenied` unless the caller has `role` in `domain`.

        `action` describes the operation for the error message, for example "writing a policy".
        """
        if not self.has_role(role, domain):
            self.authorizer.require(role, f"{method_for_request(self.request)} ({action})", self.caller, domain)

    def memoize[T](self, key: Hashable, compute: Callable[[], T]) -> T:
        """Returns the result of `compute`, cached under `key` for this request and all of its batch items.

        In a dry run, consecutive requests for nodes share the cache, so the result must not depend on the request.
        """
        if key not in self.computed:
            self.computed[key] = compute()
        value: T = self.computed[key]
        return value
