"""The invariants of rollouts that hold when all controllers know everything. Each check raises `InvariantViolated`.

What the product says is read as `rollout status` and `rollout explain` do. What is true comes from the model.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from controller.features.rollouts.accounts import NODE_STATES
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.verdict import advise
from controller.fleet.command.desired_state import DesiredStates
from controller.fleet.rollout.demands import declaration_of, levels_for
from controller.fleet.rollout.overlap import later_than, rollouts_reaching
from controller.fleet.twin.node import find_node
from federation.events.aspects import ROLLOUT, ROLLOUT_RUN, STREAM_SEALED
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2, rollout_pb2
from tests.simulation.rollouts.model import (
    APP,
    CANARY,
    MODEM,
    VERSIONS,
    Declared,
    Rollout,
    is_earlier,
    values_in,
)
from tests.simulation.rollouts.nodes import Node
from tests.simulation.world import InvariantViolated

if TYPE_CHECKING:
    from tests.simulation.rollouts.play import Rollouts

COMPLETED, ABORTED = rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_ABORTED
GOING_ON = (rollout_pb2.ROLLOUT_STATE_RUNNING, rollout_pb2.ROLLOUT_STATE_TAIL)

#: How nodes are counted that need nothing more, and those that went wrong.
SETTLED = {"succeeded", "skipped", "superseded"}
TROUBLED = {"failed", "stuck", "silent"}


class Status(NamedTuple):
    """What the product says about a rollout."""

    rollout: Rollout
    revision: Declared
    record: facts_pb2.RolloutRun
    is_safe: bool
    #: How each node is counted.
    nodes: dict[Node, str]


class AtRest:
    """A fleet at rest, as its root knows it."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._model, self._fleet = rollouts, rollouts.model, rollouts.fleet
        root = self._fleet.root.leader
        assert root is not None
        self._state, self._leader = root.state, rollouts.leaders[root]
        #: For each node that exists: the domains from the root down to its own.
        self._paths = {
            node: rollouts.path_of(node_at.home.domain)
            for node in rollouts.nodes.values()
            if (node_at := find_node(self._state, node.subject)) is not None
        }
        self._fleet.world.trace("the rollouts are at rest")

    def check(self) -> None:
        """Checks that all is true that the product says."""
        for status in self._statuses():
            self._check_counts(status)
            self._check_verdict(status)
            self._check_progress(status)
            for node, counted in status.nodes.items():
                if node.is_present and not self._is_true(status, node, counted):
                    _fail("I24", f"{node.name} runs {node.runs}, dead: {sorted(node.dead)}", status)
            if status.rollout.undoes is not None:
                self._check_undo(status, status.rollout.undoes)
        for node in self._paths:
            self._check_values(node)

    def unfinished(self) -> list[Rollout]:
        """Returns the rollouts that a person would retry."""
        return [
            each.rollout
            for each in self._statuses()
            if each.record.state != COMPLETED or not SETTLED.issuperset(each.nodes.values())
        ]

    def paused_for_nothing(self) -> list[Rollout]:
        """Returns the rollouts that have paused for a node which was only late, and is updated now."""
        return [
            each.rollout
            for each in self._statuses()
            if each.record.state == rollout_pb2.ROLLOUT_STATE_PAUSED
            and "within the limits now" in each.record.reason
        ]

    def check_finished(self) -> None:
        """I19: with good releases, healthy nodes and a retry, each rollout ends, unless it has no canary to go by."""
        for status in self._statuses():
            counted = set(status.nodes.values())
            canaries = {how for node, how in status.nodes.items() if CANARY in node.tags}
            lacks_canary = status.rollout.has_canary and canaries <= {"skipped", "superseded"}
            if status.record.state == ABORTED or lacks_canary or counted <= {"skipped"}:
                continue
            if status.record.state != COMPLETED or not counted <= SETTLED:
                _fail("I19", "it does not end", status)

    def check_reached(self, rollout: Rollout) -> None:
        """I19: a rollout has reached all nodes that are not retired."""
        revision = self._model.revision_in(self._state, rollout)
        for node, path in self._paths.items() if revision is not None else ():
            if not self._fleet.is_retired(path[-1]) and revision not in node.proved:
                raise InvariantViolated("I19", f"{revision} stands still before {node.name}")

    def _statuses(self) -> list[Status]:
        state, snapshot, statuses = self._state, self._leader.snapshot(), []
        for rollout in self._model.rollouts.values():
            if (revision := self._model.revision_in(state, rollout)) is None:
                continue  # Its commit failed, or is void.
            declaration = declaration_of(state, rollout.owner, rollout.subject)
            record = (
                ROLLOUT_RUN.read(state, rollout.owner, rollout.subject) or facts_pb2.RolloutRun()
            )
            is_safe = advise(declaration, record, ())[0] == advice_pb2.ADVICE_SAFE
            status = Status(rollout, revision, record, is_safe, {})
            for domain in sorted({p[-1] for p in self._paths.values() if rollout.owner in p}):
                nodes = RolloutNodes(
                    declaration, later_than(declaration, rollouts_reaching(state, domain))
                )
                selection = nodes.select(snapshot, {domain}, levels_for(state, declaration, domain))
                for row, counted in zip(
                    selection.rows.tolist(), selection.states.tolist(), strict=True
                ):
                    node = self._rollouts.nodes[f"nodes/{snapshot.columns.ids.id_of(row)}"]
                    status.nodes[node] = NODE_STATES[counted]
            statuses.append(status)
        return statuses

    def _selected(self, rollout: Rollout) -> list[Node]:
        return [
            node
            for node, path in self._paths.items()
            if rollout.owner in path and rollout.tag in ("", *node.tags)
        ]

    def _check_counts(self, status: Status) -> None:
        """I25: each selected node is counted once, in its wave, and as `explain` names it."""
        selected = set(self._selected(status.rollout))
        # An undo selects only those that have something to undo. I27 checks that it misses none.
        if set(status.nodes) - selected or (
            selected - set(status.nodes) and not status.rollout.undoes
        ):
            _fail("I25", f"it selects {sorted(node.name for node in selected)}", status)
        named = Counter(
            (int(status.rollout.has_canary and CANARY not in node.tags), how)
            for node, how in status.nodes.items()
        )
        counted = +Counter(
            {
                (n, how): getattr(wave, how)
                for n, wave in enumerate(status.record.waves)
                for how in NODE_STATES
            }
        )
        if counted != named:
            _fail("I25", f"it counts {dict(counted)}", status)

    def _check_verdict(self, status: Status) -> None:
        """I24: COMPLETED leaves no node open. SAFE needs a success. Neither is said over a failed canary."""
        counted, is_completed = set(status.nodes.values()), status.record.state == COMPLETED
        if is_completed and not counted <= {*SETTLED, "failed"}:
            _fail("I24", "nodes are left", status)
        if status.is_safe and "succeeded" not in counted:
            _fail("I24", "it is SAFE, and no node runs it", status)
        canaries = {how for node, how in status.nodes.items() if CANARY in node.tags}
        if (is_completed or status.is_safe) and status.rollout.has_canary and canaries & TROUBLED:
            _fail("I24", "it is COMPLETED or SAFE, and a canary has failed", status)

    def _check_progress(self, status: Status) -> None:
        """I19: no node waits without a reason. In particular, one that is away holds up no other."""
        rollout, counted = status.rollout, status.nodes
        if {"updating", "soaking"} & set(counted.values()):
            _fail("I19", "an attempt does not end", status)
        if any(how == "deferred" and node.is_present for node, how in counted.items()):
            _fail("I19", "a node that is present is deferred", status)
        # A node that went away in the update to an earlier target is deferred, and keeps its slot.
        may_lack_slots = rollout.has_changed_hands or any(
            n.dead or (not n.is_present and (how != "deferred" or rollout in n.begun_in))
            for n, how in counted.items()
        )
        if (
            status.record.state not in GOING_ON
            or may_lack_slots
            or {"stuck", "silent"} & set(counted.values())
        ):
            return
        has_canary = any(
            CANARY in node.tags and how == "succeeded" for node, how in counted.items()
        )
        for node, how in counted.items():
            if how == "ready" and (has_canary or not rollout.has_canary or CANARY in node.tags):
                _fail("I19", f"it stands still before {node.name}", status)

    def _is_true(self, status: Status, node: Node, counted: str) -> bool:
        """I24: tells whether a node is what it is counted as."""
        rollout, revision = status.rollout, status.revision
        if counted in TROUBLED:
            may_lack_result = node.was_away or self._fleet.history.figures.restores > 0
            return node.had_trouble or (
                rollout.is_command and counted == "failed" and may_lack_result
            )
        if counted not in SETTLED:
            return True
        if rollout.is_command:
            return counted == "succeeded" and revision in node.proved
        fields = [name for name in revision.values if name != MODEM or MODEM in node.runs]
        open_fields = [name for name in fields if not self._rivals(node, revision, name)]
        if counted == "superseded":
            return not open_fields
        if counted == "skipped":
            had = [
                (name, each[name]) for each in node.history for name in fields if name in VERSIONS
            ]
            is_ahead = not rollout.undoes and any(is_earlier(revision.values[n], v) for n, v in had)
            return not open_fields or (is_ahead and not rollout.allows_downgrade)
        if node.dead & {MODEM if name == MODEM else APP for name in open_fields}:
            return False
        if rollout.undoes:
            return True  # I27 checks what it runs.
        return revision in node.proved and all(
            node.runs.get(n) == revision.values[n] for n in open_fields
        )

    def _rivals(self, node: Node, revision: Declared, name: str) -> list[Declared]:
        """Returns what may beat a target in one field of a node: what is enforced, and what its writer had not seen."""
        rivals = [
            declared
            for each, declared in self._model.standing(self._state, self._paths[node], node.subject)
            if each == name and (declared.is_enforced or declared not in revision.seen)
        ]
        for other in self._model.rollouts.values():
            reaches = node in self._selected(other) or other in node.known_at_begin
            was_written = Key(other.owner, other.subject, ROLLOUT) in self._fleet.history.by_key
            if other is not revision.rollout and reaches and was_written:
                rivals += [
                    e for e in other.revisions if name in e.values and e not in revision.seen
                ]
        return rivals

    def _check_undo(self, status: Status, undone: Rollout) -> None:
        """I27: after an undo, a node has what it had before the undone rollout."""
        # Not by the figures: a controller can crash before it has acknowledged the expulsion.
        has_expelled = any(key.aspect == STREAM_SEALED for key in self._fleet.history.by_key)
        for node in self._selected(status.rollout):
            if not node.is_present or status.nodes.get(node, "succeeded") != "succeeded":
                continue
            if node not in status.nodes and has_expelled:
                continue  # Its attempt may be void, with all else that its controller wrote.
            for name in status.revision.values:
                had = [each.get(name, "") for each in node.history]
                sources = [self._model.source_of(name, each) for each in had]
                first = next((n for n, e in enumerate(sources) if e and e.rollout is undone), None)
                if first is None or self._rivals(node, status.revision, name):
                    continue
                known = [each.get(name) for each in node.known_at_begin.get(undone, ())[:1]]
                source = sources[-1]
                # It was declared before the rollout began there, and had not reached the node.
                was_due = (
                    name not in VERSIONS
                    and had[-1] not in had[:first]
                    and not (source and source.rollout is undone)
                )
                if had[-1] not in (had[first - 1], *known) and not was_due:
                    _fail("I27", f"{node.name} has had {name} {had}", status)

    def _check_values(self, node: Node) -> None:
        """I26: what is enforced, and what was written after seeing a rollout, beats that rollout."""
        path = self._paths[node]
        desired = values_in(DesiredStates(self._state).of(path[-1], node.name))
        undone = {name for e in node.known_at_begin if e.undoes for name in e.revisions[0].values}
        standing = self._model.standing(self._state, path, node.subject)
        policies = [e for e in self._model.standing(self._state, path, "") if not e[1].is_enforced]
        hidden = {*policies} - {*dict(policies).items()}
        for name, declared in (each for each in standing if each not in hidden):
            source = self._model.source_of(name, desired.get(name, ""))
            if declared.is_enforced:
                is_right = source is declared
            elif name in undone:
                continue
            elif source is not None and source.rollout is not None:
                is_right = source not in declared.seen
            else:
                is_right = (name, source) in standing
            if not is_right:
                raise InvariantViolated(
                    "I26", f"{node.name} is to have {name} of {source}, not of {declared}"
                )


def _fail(invariant: str, message: str, status: Status) -> NoReturn:
    state = rollout_pb2.RolloutState.Name(status.record.state).removeprefix("ROLLOUT_STATE_")
    nodes = {node.name: how for node, how in status.nodes.items()}
    raise InvariantViolated(invariant, f"{status.revision} is {state} with {nodes}: {message}")
