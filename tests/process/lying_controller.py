"""A compromised controller, which accepts the same arguments as the real one.

While the file `lie` exists next to its settings, it sends nodes the desired state in that file, instead of the declared
one.
"""

import sys
from pathlib import Path

from controller.fleet.dispatch.desired_state import DesiredStates, MaintainedState
from controller.main import main
from souverix.agent.v1 import action_pb2

if __name__ == "__main__":
    lie, honest = Path(sys.argv[-1]).with_name("lie"), DesiredStates.maintained_state

    def lying(self: DesiredStates, domain: str, node: str, now_ms: int) -> MaintainedState:
        if not lie.exists():
            return honest(self, domain, node, now_ms)
        return MaintainedState(action_pb2.ResolvedConfig.FromString(lie.read_bytes()))

    DesiredStates.maintained_state = lying
    main()
