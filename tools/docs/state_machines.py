"""Generates the page of state machines from the transition tables of all state machines."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from controller.features.rollouts import states as rollouts
from controller.features.rotation import phases as rotation
from controller.fleet.assignment import states as steps
from controller.fleet.attestation import states
from controller.fleet.commands import delivery
from controller.fleet.connectivity import peer_links, spectrum
from controller.fleet.enrollment import stages as enrollment
from controller.fleet.lifecycle import stages
from controller.nodelink import session_states
from federation.sync import phases as session_phases
from federation.writes import moves
from souverix.node.link import link_states
from souverix.node.storage import ledger
from souverix.node.updates import states as updates
from souverix.state_machine import Transitions
from souverix.v1.rollout_pb2 import RolloutState

HEAD = """\
# State machines

A trigger without a transition in a state has no effect. The sync session is an exception: there, a frame that is not
allowed ends the session.
"""


@dataclass(frozen=True, slots=True)
class Machine:
    """One state machine, as the page shows it."""

    title: str
    module: str
    about: str
    start: Enum
    transitions: Transitions[Any, Any]
    #: Lines shown below the tables.
    more: Sequence[str] = ()

    def final_states(self) -> list[str]:
        """Returns the states without a transition to another state."""
        arrows = _arrows(self.transitions)
        left = {before for before, after in arrows if before != after}
        return list(dict.fromkeys(after for _, after in arrows if after not in left))


def machines() -> list[Machine]:
    """Returns all state machines."""
    return [
        Machine(
            "Sync session",
            "federation/sync/phases.py",
            "A session between a child and its parent. Both sides use the same table.",
            session_phases.SyncPhase.HANDSHAKE,
            session_phases.TRANSITIONS,
            _frames_in_place(),
        ),
        Machine(
            "Move of a site",
            "federation/writes/moves.py",
            "The move of a domain below another parent, as the controller above both parents records it.",
            moves.MovePhase.ORDERED,
            moves.TRANSITIONS,
        ),
        Machine(
            "Connectivity of a node",
            "controller/fleet/connectivity/spectrum.py",
            "The connectivity mode of a node, as its controller records it.",
            spectrum.Mode.UNKNOWN,
            spectrum.TRANSITIONS,
        ),
        Machine(
            "Link between controllers",
            "controller/fleet/connectivity/peer_links.py",
            "The link between a controller and its parent or child, as each side records it for other controllers.",
            peer_links.PeerLinkState.UP,
            peer_links.TRANSITIONS,
        ),
        Machine(
            "Lifecycle of a node",
            "controller/fleet/lifecycle/stages.py",
            "The lifecycle state of a node. The master-of-record of its domain makes the transitions.",
            stages.LifecycleStage.PROVISIONING,
            stages.TRANSITIONS,
        ),
        Machine(
            "Attestation of a node",
            "controller/fleet/attestation/states.py",
            "The attestation result of a node, as its controller records it.",
            states.Integrity.NEVER_ATTESTED,
            states.TRANSITIONS,
        ),
        Machine(
            "Enrollment of a machine",
            "controller/fleet/enrollment/stages.py",
            "The enrollment of a machine with a valid token, as the controller that issues certificates records it.",
            enrollment.EnrollmentStage.PENDING,
            enrollment.TRANSITIONS,
        ),
        Machine(
            "Rotation of an authority",
            "controller/features/rotation/phases.py",
            "The replacement of a domain's certificate authority, or of the root of certificates.",
            rotation.RotationPhase.PREPARING,
            rotation.TRANSITIONS,
        ),
        Machine(
            "Delivery of a command",
            "controller/fleet/commands/delivery.py",
            "One command at one node, as the node's controller records it.",
            delivery.DeliveryState.PENDING,
            delivery.TRANSITIONS,
        ),
        Machine(
            "Session of a node",
            "controller/nodelink/session_states.py",
            "The connection of a node, as its controller sees it, from the handshake until the node is live.",
            session_states.SessionState.GREETED,
            session_states.TRANSITIONS,
        ),
        Machine(
            "Agent's link",
            "souverix/node/link/link_states.py",
            "The connection of an agent to its controller, as the agent sees it.",
            link_states.LinkState.DISCONNECTED,
            link_states.TRANSITIONS,
        ),
        Machine(
            "Ledger of a node",
            "souverix/node/storage/ledger.py",
            "One command in the ledger of a node's agent.",
            ledger.EntryState.PENDING,
            ledger.TRANSITIONS,
        ),
        Machine(
            "Update of a component",
            "souverix/node/updates/states.py",
            "One update of a component of a node.",
            updates.UpdateState.STAGING,
            updates.TRANSITIONS,
        ),
        Machine(
            "Update of a node by a rollout",
            "controller/fleet/assignment/states.py",
            "The state of one step, as the node's controller observes it.",
            steps.StepPhase.UPDATING,
            steps.TRANSITIONS,
            _rollout_rules(),
        ),
    ]


def page(shown: Sequence[Machine]) -> str:
    """Returns the page."""
    return "\n".join([HEAD, *(line for machine in shown for line in _section(machine))])


def _section(machine: Machine) -> Iterator[str]:
    yield f"## {machine.title}"
    yield ""
    yield f"{machine.about} The table is in `{machine.module}`."
    yield ""
    yield "```mermaid"
    yield "stateDiagram-v2"
    yield f"    [*] --> {machine.start.name}"
    for (before, after), triggers in _arrows(machine.transitions).items():
        yield f"    {before} --> {after}: {', '.join(triggers)}"
    for final in machine.final_states():
        yield f"    {final} --> [*]"
    yield "```"
    yield ""
    yield "| from | trigger | to | reason |"
    yield "|---|---|---|---|"
    for (before, trigger), transition in machine.transitions.items():
        yield f"| {before.name} | {_label(trigger)} | {transition.to.name} | {transition.description} |"
    yield ""
    yield from machine.more


def _rollout_rules() -> list[str]:
    return [
        "## Rollout",
        "",
        "The first matching row decides the state. The table is in `controller/features/rollouts/states.py`.",
        "",
        "| condition | state |",
        "|---|---|",
        *(
            f"| {rule.description} | {RolloutState.Name(rule.state).removeprefix('ROLLOUT_STATE_')} |"
            for rule in rollouts.RULES
        ),
        "",
    ]


def _frames_in_place() -> list[str]:
    return [
        "Allowed frames. `goodbye` is allowed in every phase except CLOSED, where all frames are ignored.",
        "",
        "| phase | frame | reason |",
        "|---|---|---|",
        *(
            f"| {phase.name} | `{frame}` | {why} |"
            for phase, frames in session_phases.ALLOWED_FRAMES.items()
            for frame, why in frames.items()
        ),
        "",
    ]


def _arrows(transitions: Transitions[Any, Any]) -> Mapping[tuple[str, str], list[str]]:
    """Groups triggers by their states, so that each pair of states gets only one arrow."""
    arrows: dict[tuple[str, str], list[str]] = {}
    for (before, trigger), transition in transitions.items():
        arrows.setdefault((before.name, transition.to.name), []).append(_label(trigger))
    return arrows


def _label(trigger: Enum) -> str:
    return trigger.name.lower().replace("_", " ")
