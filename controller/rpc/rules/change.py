"""One change of a fact by a client, as the checks of `rules.py` see it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

from google.protobuf.message import Message

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.facts import Facts, Home, home_of
from controller.readmodel.live_columns import LiveColumns
from controller.replica.writes import WriteContext
from federation.events.codec import Write
from federation.events.identifiers import B, Key
from federation.events.merge import Siblings, pick_winner
from federation.writes.proposal import Mark, Proposal

T = TypeVar("T")


class FactsAtMark:
    """The facts of a proposal without what was drafted since a mark (`Facts`)."""

    def __init__(self, proposal: Proposal, mark: Mark) -> None:
        self.state = proposal.state
        self._proposal = proposal
        #: The keys that were written since, in order, each with its earlier values.
        self.replaced = proposal.replaced_since(mark)

    def siblings(self, key: Key[B]) -> Siblings[B]:
        """Returns the concurrent values that a key had."""
        siblings = self.replaced.get(key)
        return siblings if siblings is not None else self._proposal.siblings(key)

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write that a key had, or None."""
        siblings = self.siblings(key)
        return pick_winner(key, siblings, self.state.rank) if siblings else None


class FactChange(NamedTuple, Generic[B]):
    """A change that is drafted and not committed yet. At least one of `old` and `new` is set."""

    key: Key[B]
    #: The value so far. None: there was none, or its resource was deleted.
    old: B | None
    #: The value from now on. None: its resource is deleted.
    new: B | None
    #: All facts without the drafts of this request, or of this item of a batch.
    before: Facts
    #: For checks that draft more. What they draft is not checked.
    context: WriteContext
    caller: Caller
    #: For an item of a batch: the batch.
    request: Message
    authorizer: Authorizer
    #: The rows of the committed nodes.
    nodes: LiveColumns
    #: What `once` has computed for this request.
    computed: dict[Hashable, Any]
    #: For the releases that were reviewed for this request: why each is refused. Empty: it is not.
    reviews: Mapping[ReviewedRelease, str]

    @property
    def written(self) -> B:
        """`new`, for a change that is no deletion. Raises `ValueError` for a deletion."""
        if self.new is None:
            raise ValueError(f"{self.key.subject} is deleted, and has no {self.key.aspect}")
        return self.new

    @property
    def after(self) -> Proposal:
        """All facts with the drafts of this request."""
        return self.context.proposal

    @property
    def former_home(self) -> Home | None:
        """Where the node lived before, if it has ever been in the key's domain. Another node may own its id."""
        return home_of(self.before, self.key.subject, lived_in=self.key.domain)

    def has_role(self, role: Role, domain: str) -> bool:
        """Tells whether the caller has a role over a domain. True if roles are not enforced."""
        return self.authorizer.allows(role, self.caller, domain)

    def require(self, role: Role, domain: str, action: str) -> None:
        """Raises `AccessDenied` unless the caller has a role. `action` is a phrase such as "writing a policy"."""
        if not self.has_role(role, domain):
            self.authorizer.require(
                role, f"{method_for_request(self.request)} ({action})", self.caller, domain
            )

    def once(self, key: Hashable, compute: Callable[[], T]) -> T:
        """Returns the result of `compute`, cached under `key` for this request. The items of a batch share it."""
        if key not in self.computed:
            self.computed[key] = compute()
        value: T = self.computed[key]
        return value
