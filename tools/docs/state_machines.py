"""Generates the page of state machines from the transition tables of all state machines."""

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

This page shows the states and transitions of each state machine. A trigger is ignored if the current state has no
transition for it. The exception is the sync session, which is closed if it receives an unexpected frame.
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
            "A sync session between a child controller and its parent. Both sides use the same state machine.",
            session_phases.SyncPhase.HANDSHAKE,
            session_phases.TRANSITIONS,
            _frames_in_place(),
        ),
        Machine(
            "Site move",
            "federation/writes/moves.py",
            "A domain's move to a new parent, as recorded by the common ancestor of the old and new parents.",
            moves.MovePhase.ORDERED,
            moves.TRANSITIONS,
        ),
        Machine(
            "Node connectivity",
            "controller/fleet/connectivity/spectrum.py",
            "A node's connectivity mode, as recorded by its controller.",
            spectrum.Mode.UNKNOWN,
            spectrum.TRANSITIONS,
        ),
        Machine(
            "Controller link",
            "controller/fleet/connectivity/peer_links.py",
            "The link between a parent and a child controller. Each side records and replicates its own view.",
            peer_links.PeerLinkState.UP,
            peer_links.TRANSITIONS,
        ),
        Machine(
            "Node lifecycle",
            "controller/fleet/lifecycle/stages.py",
            "A node's lifecycle state. Transitions are performed by the domain's master-of-record.",
            stages.LifecycleStage.PROVISIONING,
            stages.TRANSITIONS,
        ),
        Machine(
            "Node attestation",
            "controller/fleet/attestation/states.py",
            "A node's attestation result, as recorded by its controller.",
            states.Integrity.NEVER_ATTESTED,
            states.TRANSITIONS,
        ),
        Machine(
            "Machine enrollment",
            "controller/fleet/enrollment/stages.py",
            "The enrollment of a machine with a valid join token, as recorded by the issuing controller.",
            enrollment.EnrollmentStage.PENDING,
            enrollment.TRANSITIONS,
        ),
        Machine(
            "CA rotation",
            "controller/features/rotation/phases.py",
            "The rotation of a domain's certificate authority (CA) or of the root CA.",
            rotation.RotationPhase.PREPARING,
            rotation.TRANSITIONS,
        ),
        Machine(
            "Command delivery",
            "controller/fleet/commands/delivery.py",
            "The delivery of one command to one node, as recorded by the node's controller.",
            delivery.DeliveryState.PENDING,
            delivery.TRANSITIONS,
        ),
        Machine(
            "Node session",
            "controller/nodelink/session_states.py",
            "The controller's view of a node connection, from the handshake until the node is live.",
            session_states.SessionState.GREETED,
            session_states.TRANSITIONS,
        ),
        Machine(
            "Agent connection",
            "souverix/node/link/link_states.py",
            "The agent's view of its connection to the controller.",
            link_states.LinkState.DISCONNECTED,
            link_states.TRANSITIONS,
        ),
        Machine(
            "Command ledger",
            "souverix/node/storage/ledger.py",
            "The state of one command in the agent's local ledger.",
            ledger.EntryState.RUNNING,
            ledger.TRANSITIONS,
        ),
        Machine(
            "Component update",
            "souverix/node/updates/states.py",
            "The update of one component on a node.",
            updates.UpdateState.STAGING,
            updates.TRANSITIONS,
        ),
        Machine(
            "Rollout step",
            "controller/fleet/assignment/states.py",
            "The update of one node during a rollout, as observed by the node's controller.",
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
    yield f"{machine.about} The transitions are defined in `{machine.module}`."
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
    yield "| From | Trigger | To | Reason |"
    yield "|---|---|---|---|"
    for (before, trigger), transition in machine.transitions.items():
        yield f"| {before.name} | {_label(trigger)} | {transition.to.name} | {transition.description} |"
    yield ""
    yield from machine.more


def _rollout_rules() -> list[str]:
    return [
        "## Rollout",
        "",
        "The first matching rule determines the state. See `controller/features/rollouts/states.py`.",
        "",
        "| Condition | State |",
        "|---|---|",
        *(
            f"| {rule.description} | {RolloutState.Name(rule.state).removeprefix('ROLLOUT_STATE_')} |"
            for rule in rollouts.RULES
        ),
        "",
    ]


def _frames_in_place() -> list[str]:
    return [
        (
            "Each phase allows the frames below. `goodbye` is allowed in every phase but CLOSED, which "
            "ignores all frames."
        ),
        "",
        "| Phase | Frame | Reason |",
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
