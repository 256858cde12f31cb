"""A node whose update was rolled back."""

import time
from unittest.mock import patch

from souverix.node.updates.records import Target, Update
from souverix.node.updates.states import UpdateState
from souverix.node.work.components import Components
from souverix.v1 import node_pb2
from tests.fleet.fleet import Fleet

REASON = "the health check timed out"


def add_node_with_failed_update(fleet: Fleet) -> None:
    """Adds the node n1 and simulates its updater service, which fleet tests cannot run."""
    with patch.object(Components, "run") as run:
        fleet.add_node("n1")
    _, on_change, on_finished = run.call_args.args
    till = node_pb2.ComponentState(name="till", version="1.0")
    update = till.updates.add(
        version="2.0", previous_version="1.0", reason=REASON, start_time={"seconds": int(time.time())}
    )
    with patch.object(Components, "describe", lambda _, report: report.components.append(till)):
        for state in (node_pb2.UPDATE_STATE_APPLYING, node_pb2.UPDATE_STATE_ROLLED_BACK):
            update.state = state
            on_change()
            fleet.advance(seconds=20)
        on_finished(
            "till", Update(target=Target(version="2.0"), previous=Target(version="1.0"), state=UpdateState.ROLLED_BACK)
        )
        fleet.advance(seconds=5)
