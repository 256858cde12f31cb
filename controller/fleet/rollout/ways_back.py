"""The versions to which undos would lead. Their content is kept as long as the undo is offered."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from controller.fleet.facts import Facts, exists, resource_name, state_of
from controller.fleet.layers.attempts import attempts_in
from controller.fleet.twin.domain_rules import path_to
from controller.fleet.twin.effective import component_type_of, versions_in
from federation.events.aspects import ROLLOUT


class WayBack(NamedTuple):
    """A version to which an undo would lead one node."""

    #: The rollout that keeps it, until it is deleted.
    rollout: str
    #: Empty: it is the node's own, and not known.
    component: str
    version: str


def undoable_in(facts: Facts, domain: str) -> dict[str, str]:
    """Returns the rollouts that can be undone in a domain, each with the one that must be deleted to end that.

    That is the rollout itself; or, once it is deleted, an undo of it that still exists.
    """
    keepers: dict[str, str] = {}
    for owner in path_to(facts, domain):
        for subject in state_of(facts).subjects_of(owner, "rollouts"):
            spec = ROLLOUT.read(facts, owner, subject)
            if spec is not None and exists(facts, owner, subject):
                name = resource_name(owner, subject)
                keepers[name] = name
                if spec.undoes:
                    keepers.setdefault(spec.undoes, name)
    return keepers


def ways_back(
    facts: Facts, domain: str, subject: str, undoable: Mapping[str, str]
) -> Iterator[WayBack]:
    """Yields the versions to which undos would lead a node ("nodes/{id}"). `undoable` is from `undoable_in`."""
    attempts = attempts_in(facts, domain, subject).attempts if undoable else ()
    last = {e.rollout: e for e in attempts if e.rollout in undoable and e.HasField("before")}
    for rollout, attempt in last.items():
        for field, version in versions_in(attempt.before.state).items():
            component = field.component or component_type_of(facts, domain, subject)
            yield WayBack(undoable[rollout], component, version)
