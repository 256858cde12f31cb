"""How the console describes a command's result."""

import pytest

from souverix.console.pages.commands import format_result
from souverix.v1.command_pb2 import Delivery


@pytest.mark.parametrize(
    ("delivery", "text"),
    [
        (Delivery(output={"gpus": 1, "load": 0.5}), "gpus 1, load 0.5"),
        (Delivery(reason="NODE_MUST_NOT_CHANGE"), "held back by a maintenance window"),
        (Delivery(reason="NODE_MUST_NOT_CHANGE", blocking_group="oslo"), "blocked by redundancy group oslo"),
    ],
)
def test_a_result_has_no_raw_values(delivery: Delivery, text: str) -> None:
    assert format_result(delivery).startswith(text)
