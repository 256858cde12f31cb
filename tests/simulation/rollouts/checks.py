"""The invariants of rollouts that hold at every moment. Each check raises `InvariantViolated`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from controller.features.rollouts.engine import Step
from controller.features.rollouts.verdict import advise
from federation.events.aspects import ACTUAL_STATE, NODE_ATTEMPTS
from federation.state.state import State
from federation.writes.proposal import Proposal
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2, rollout_pb2
from tests.simulation.rollouts.model import (
    CANARY,
    OWN_KEY,
    POLICY_KEY,
    VERSIONS,
    Declared,
    Model,
    Rollout,
    commands_known,
    is_earlier,
    values_in,
)
from tests.simulation.rollouts.nodes import Node, Update
from tests.simulation.world import InvariantViolated

if TYPE_CHECKING:
    from tests.simulation.rollouts.play import Rollouts

BROKEN = (facts_pb2.ROLLOUT_ATTEMPT_STATE_STUCK, facts_pb2.ROLLOUT_ATTEMPT_STATE_SILENT)


class Checks:
    """Watches what controllers write and what nodes do."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._model, self._fleet = rollouts, rollouts.model, rollouts.fleet
        #: By command id: its target.
        self.issued: dict[str, Declared] = {}
        #: By command id and node: the commands for that node of which its issuer could know.
        self._known: dict[tuple[str, str], set[str]] = {}
        #: The nodes that got a target after an earlier one had left them broken.
        self._mended: set[tuple[Node, Declared]] = set()

    def step_written(
        self, proposal: Proposal, step: Step, before: Mapping[str, facts_pb2.NodeAttempts | None]
    ) -> None:
        """A leader has drafted a step. `before` has the earlier attempts of the nodes that were to begin."""
        run, state = step.run, proposal.state
        rollout = self._model.rollouts[run.name]
        revision = self._model.declared[int(step.rollout.spec.labels["declared"])]
        rollout.holders.setdefault(run.domain, set()).add(step.record.holder)
        for subject, earlier in before.items():
            record = NODE_ATTEMPTS.read(proposal, run.domain, subject)
            if record is None or record == earlier:
                continue
            self.trace(state.controller, subject, record)
            node = self._rollouts.nodes[subject]
            report = ACTUAL_STATE.read(proposal, run.domain, subject)
            known = {each.name: each.version for each in report.components} if report else {}
            if earlier and any(
                e.rollout == run.name and e.state in BROKEN for e in earlier.attempts
            ):
                self._mended.add((node, revision))
            node.begun_in.setdefault(rollout, set()).add(run.domain)
            node.known_at_begin.setdefault(rollout, []).append(known)
            if command_id := record.attempts[-1].command_id:
                self.issued[command_id] = revision
                self._known[command_id, subject] = commands_known(state, subject) | node.moved_with
        if run.domain == run.owner:
            self._check_record(step, revision, run.key_in(run.domain).read(state))

    def trace(self, controller: str, subject: str, record: facts_pb2.NodeAttempts) -> None:
        """Tells of the attempts of a node."""
        if self._fleet.world.verbose:
            names = facts_pb2.RolloutAttemptState.Name
            told = (f"{e.rollout[8:]} {names(e.state)[22:]} {e.reason}" for e in record.attempts)
            self._fleet.world.trace(f"{controller} on {subject}: {'; '.join(told)}")

    def state_sent(self, state: State, node: Node, apply: action_pb2.ResolvedConfig) -> None:
        """I26: a node is sent the values that no rollout names, as its controller knows them."""
        if not apply.ByteSize():
            return
        sent = values_in(apply)
        standing = dict(
            self._model.standing(state, self._rollouts.path_of(node.domain), node.subject)
        )
        for name in (OWN_KEY, POLICY_KEY):
            if name in standing and sent.get(name) != standing[name].values[name]:
                raise InvariantViolated(
                    "I26", f"{node.name} is sent {sent}, not {name} of {standing[name]}"
                )

    def update_begins(self, node: Node, update: Update) -> None:
        """A node begins to change."""
        for rollout in _rollouts_of(update, self._model):
            self._check_budget(rollout)
        for revision in update.brings:
            self._check_canary(node, revision)
        for name in filter(update.old.__contains__, VERSIONS):
            if is_earlier(update.new[name], update.old[name]):
                self._check_downgrade(node, update, name)

    def command_runs(self, node: Node, command_id: str, revision: Declared) -> None:
        """I28: a node carries out the command of a rollout once."""
        assert revision.rollout is not None
        self._check_canary(node, revision)
        may_lack_result = node.moved_to or self._fleet.history.figures.restores
        if revision.rollout.is_retried and (node.had_trouble or may_lack_result):
            return
        for other, (earlier, _) in node.commands.items():
            could_know = (
                other in self._known[command_id, node.subject]
                or command_id in self._known[other, node.subject]
            )
            if earlier is revision and could_know:
                raise InvariantViolated("I28", f"{node.name} carries out {revision} again")

    def _check_record(
        self, step: Step, revision: Declared, before: facts_pb2.RolloutRun | None
    ) -> None:
        """I24: no more nodes count as updated than were. I20: no wave is released over a failed canary."""
        record, nodes = step.record, self._rollouts.nodes.values()
        self._fleet.world.trace(
            f"{revision} is {rollout_pb2.RolloutState.Name(record.state)[14:]}: {record.reason[:60]}"
        )
        is_safe = advise(step.rollout, record, ())[0] == advice_pb2.ADVICE_SAFE
        if (
            is_safe or record.state == rollout_pb2.ROLLOUT_STATE_COMPLETED
        ) and not step.rollout.spec.undoes:
            # Until both domains have reported, a node that has moved can be in the counts of both.
            updated = sum(1 + len(node.moved_to) for node in nodes if revision in node.proved)
            if (counted := sum(wave.succeeded for wave in record.waves)) > updated:
                raise InvariantViolated(
                    "I24", f"{revision} counts {counted} updated nodes, not {updated}"
                )
        first = record.waves[0]
        is_same_round = before and (before.target, before.round) == (record.target, record.round)
        was_released = before is not None and is_same_round and before.released_waves > 1
        is_released = len(record.waves) > 1 and record.released_waves > 1 and not was_released
        if is_released and (first.failed or first.stuck or first.silent):
            raise InvariantViolated("I20", f"{revision} goes on, and a canary has failed")

    def _check_budget(self, rollout: Rollout) -> None:
        """I18: no more nodes are in an update of a rollout than it allows."""
        if self._fleet.history.figures.restores:
            return
        if rollout.has_changed_hands and rollout.is_steered_blindly:
            return
        updating = [
            node.name
            for node in self._rollouts.nodes.values()
            if node.update is not None
            and rollout in _rollouts_of(node.update, self._model)
            and not self._fleet.is_retired(node.domain)
            and self._mended.isdisjoint((node, each) for each in node.update.brings)
            and len(node.moved_to | node.begun_in.get(rollout, set())) < 2
            and not any(other.undoes is rollout for other in node.begun_in)
        ]
        if len(updating) > rollout.budget:
            raise InvariantViolated(
                "I18", f"{rollout.name} updates {updating}, and {rollout.budget} may be"
            )

    def _check_canary(self, node: Node, revision: Declared) -> None:
        """I20: other nodes get a target only after it has worked on a canary."""
        assert revision.rollout is not None
        may_go_first = CANARY in node.tags or (node, revision) in self._mended
        if revision.rollout.has_canary and not may_go_first:
            canaries = (each for each in self._rollouts.nodes.values() if CANARY in each.tags)
            if not any(revision in each.proved for each in canaries):
                raise InvariantViolated(
                    "I20", f"{node.name} gets {revision}, and no canary shows that it works"
                )

    def _check_downgrade(self, node: Node, update: Update, name: str) -> None:
        """I29: a node goes to an earlier version only if a person has asked for that."""
        if self._fleet.history.figures.restores:
            return
        old, new = update.old[name], update.new[name]
        source, former = self._model.source_of(name, new), self._model.source_of(name, old)
        if any(e.undoes and name in e.revisions[0].values for e in node.known_at_begin):
            return
        if source is not None:
            rollout = source.rollout
            if (
                rollout is None
                or rollout.allows_downgrade
                or (former and former.rollout is rollout)
            ):
                return
            known = (each.get(name, "0") for each in node.known_at_begin.get(rollout, ()))
            if any(not is_earlier(new, each) for each in known) and source not in node.proved:
                return  # Its controller had not heard of the later version yet.
        raise InvariantViolated(
            "I29", f"{node.name} goes from {name} {old} back to {new} of {source}"
        )


def _rollouts_of(update: Update, model: Model) -> list[Rollout]:
    """Returns the rollouts that are the cause of an update: by its values, or by its terms. A later edit of a policy
    or a node can arrive under the terms of a rollout.
    """
    causes = [each.rollout for each in update.brings]
    fields = update.rollout.revisions[0].values if update.rollout else {}
    for name in fields:
        source = model.source_of(name, update.new.get(name, ""))
        seen = source.seen if source and source.rollout is None else ()
        is_later_edit = any(each.rollout is update.rollout for each in seen)
        if update.old.get(name) != update.new.get(name) and not is_later_edit:
            causes.append(update.rollout)
    return [each for each in dict.fromkeys(causes) if each is not None]
