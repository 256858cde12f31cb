"""Generates the page of the reasons why a change waits, from the gate's table."""

from controller.fleet.gate.changes import ChangeKind, Stage
from controller.fleet.gate.rules import RULES, Rule
from souverix.formatting import enum_name
from souverix.v1.drift_pb2 import WaitReason
from tools.docs.markdown import table

HEAD = """\
# Waits

A change that has not started on a node is offered to it exactly while none of these reasons applies.
`souverixctl describe node` lists the reasons that do. A rollout's step also waits for its turn, which shows as `WAVE`,
`SLOT` or `CONDITION`. `HOOK` means that the node has the change, and [postpones it](rollouts.md#draining).
A restart of a quarantined node is rejected instead of waiting.

## Kinds of change
"""

REASONS_HEAD = """\
## Reasons

The last column says what happens to a step that already has its slot. A command that a hook is postponing is cancelled.
"""


def page() -> str:
    """Returns the page."""
    kinds = [(_name(kind), kind.value) for kind in ChangeKind]
    reasons = [
        (f"`{enum_name(WaitReason.DESCRIPTOR, reason)}`", rule.cause, _list_kinds(rule), rule.lifted_by, _effect(rule))
        for reason, rule in RULES.items()
    ]
    header = ("Reason", "Cause", "Stops", "Lifted by", "A step with a slot")
    return "\n".join([HEAD, table(("Kind", "Meaning"), kinds), REASONS_HEAD, table(header, reasons)])


def _name(kind: ChangeKind) -> str:
    return kind.name.lower().replace("_", " ")


def _list_kinds(rule: Rule) -> str:
    return ", ".join(_name(kind) for kind in ChangeKind if kind in rule.stops)


def _effect(rule: Rule) -> str:
    return "is not affected" if rule.last_stage is Stage.PROPOSED else rule.effect.value
