"""Names the decision behind every change of a node's content, without reading any controller's state.

A test records what was decided, and what each node really ran. Invariant: a field of a node, such as a component's
version, changes only because of a decision that the node has not used up. A node uses up a write by running its value,
and with it all writes that its author had seen. Losing a write is no decision, so it explains nothing.

For example, a user declares version 1 and then version 2, and a node runs both. Its controller is restored, and sends
version 1 again. Both writes are used up, so only a further decision, such as an abort, can explain that change.

If several decisions explain a change, the node uses up only what all of them agree on. The check therefore never
blames the product for an ambiguous history.
"""

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field

#: Values by component and key, such as `{"sip.version": 2}`.
Content = Mapping[str, Hashable]


class UncausedChange(AssertionError):
    """A node has changed, although nobody decided that."""


@dataclass(frozen=True, eq=False)
class Decision:
    """A write, or a reversal such as an abort, a void or a lifted hold."""

    description: str
    #: The policy or override that the decision is about, if any.
    source: str
    #: The only node that the decision concerns, or an empty string.
    node: str
    #: The values that it declares. None: it can bring back any earlier value.
    content: Content | None
    is_reversal: bool = False
    #: Everything else that determines where a write's values win, such as its tags and priority.
    scope: Hashable = None
    #: The decisions that this one has replaced, directly or indirectly.
    replaced: frozenset[Decision] = frozenset()


@dataclass(slots=True)
class _Field:
    """One field of one node."""

    #: Every value that it has had, oldest first. None: the field was absent.
    values: list[Hashable] = field(default_factory=list)
    used: set[Decision] = field(default_factory=set)


class Causes:
    """The decisions of one fleet, and the content of its nodes."""

    def __init__(self) -> None:
        self._decisions: list[Decision] = []
        self._fields = defaultdict[tuple[str, str], _Field](_Field)
        self._contents: dict[str, Content] = {}

    def record_write(
        self,
        description: str,
        source: str,
        content: Content,
        *,
        node: str = "",
        scope: Hashable = None,
        seen: Iterable[Decision] = (),
    ) -> Decision:
        """Records a write to `source`. It replaces the writes that its author has `seen`, and all earlier reversals."""
        reversals = (other for other in self._decisions if other.source == source and other.is_reversal)
        replaced = frozenset(reversals).union(*({other, *other.replaced} for other in seen))
        self._decisions.append(write := Decision(description, source, node, content, scope=scope, replaced=replaced))
        return write

    def record_reversal(
        self, description: str, *, source: str = "", node: str = "", content: Content | None = None
    ) -> None:
        """Records a decision that can bring back `content`, or by default any earlier value.

        A node uses it up by running a later write to `source`.
        """
        self._decisions.append(Decision(description, source, node, content, is_reversal=True))

    def record_content(self, node: str, content: Content) -> list[str]:
        """Records what a node runs, and returns a description of each change with its cause.

        Raises:
            UncausedChange: If no decision explains a change.
        """
        before, self._contents[node] = self._contents.get(node, content), content
        names = sorted(name for name in {*before, *content} if before.get(name) != content.get(name))
        return [self._explain(node, name, before.get(name), content.get(name)) for name in names]

    def use_up(self, node: str, component: str) -> None:
        """Records that all decisions so far have had their final effect on one component of a node."""
        for name in {name for decision in self._decisions for name in decision.content or ()}:
            if name.startswith(f"{component}."):
                self._fields[node, name].used.update(self._decisions)

    def _explain(self, node: str, name: str, old: Hashable, new: Hashable) -> str:
        state, change = self._fields[node, name], f"{node} changes {name} from {old} to {new}"
        state.values.append(old)
        decisions = [decision for decision in self._decisions if decision.node in ("", node)]
        candidates = _find_candidates(decisions, name, state.values, new)
        if not (causes := [candidate for candidate in candidates if candidate not in state.used]):
            raise UncausedChange(
                f"{change} without a cause. It has used up these candidates: {_describe(candidates)}. "
                f"These decisions do not explain the change: {_describe(e for e in decisions if e not in state.used)}"
            )
        # A reversal or a withdrawal can take several steps, so only a write that declares the value uses itself up.
        state.used |= frozenset.intersection(
            *(cause.replaced | ({cause} if _declares(cause, name, new) else set()) for cause in causes)
        )
        return f"{change} because of {_describe(reversed(causes))}"


def _find_candidates(decisions: Collection[Decision], name: str, past: list[Hashable], new: Hashable) -> list[Decision]:
    """Returns the decisions that declare a field's `new` value, or that uncover it by withdrawing its last value."""
    candidates, is_known = [], new is None or new in past
    writes = [decision for decision in decisions if not decision.is_reversal]
    declarers = [write for write in writes if _declares(write, name, past[-1])]
    for decision in decisions:
        withdraws = decision.content is None or any(
            other.source == decision.source and (name not in decision.content or other.scope != decision.scope)
            for other in declarers
        )
        if _declares(decision, name, new):
            candidates.append(decision)
            is_known = True
        elif withdraws and is_known:
            candidates.append(decision)
    return candidates


def _declares(decision: Decision, name: str, value: Hashable) -> bool:
    return decision.content is not None and name in decision.content and decision.content[name] == value


def _describe(decisions: Iterable[Decision]) -> str:
    return " or ".join(decision.description for decision in decisions) or "none"
