"""`wait` describes why a condition is not met yet."""

from unittest.mock import Mock

import pytest

from souverix.cli.commands.fleet.rollouts import ROLLOUTS
from souverix.cli.waiting import check_fields
from souverix.v1 import rollout_pb2


@pytest.mark.parametrize("condition", ["state=COMPLETED", "state!=RUNNING"])
def test_a_state_that_is_not_computed_yet_is_unknown(condition: str) -> None:
    client = Mock()
    client.call.return_value = rollout_pb2.GetRolloutResponse(rollout={"id": "sip"})
    mismatch = check_fields(ROLLOUTS, client, "domains/global/policies/sip", [condition])
    assert mismatch == "state is unknown"
