"""Tests that the console's next steps match the controller's attention kinds."""

from controller.features.attention.catalogue import KINDS
from souverix.console.display import enum_label
from souverix.console.pages.attention import NEXT_STEPS
from souverix.v1.attention_pb2 import AttentionItem

KINDS_BY_LABEL = {enum_label(AttentionItem(kind=kind.number), "kind"): kind for kind in KINDS.values()}


def test_every_kind_that_does_not_concern_a_node_has_a_next_step() -> None:
    assert NEXT_STEPS.keys() >= {
        label for label, kind in KINDS_BY_LABEL.items() if not kind.group_title.startswith("{count} nodes")
    }


def test_every_next_step_belongs_to_a_kind() -> None:
    assert NEXT_STEPS.keys() <= KINDS_BY_LABEL.keys()
