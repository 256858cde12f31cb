"""The settings of how a controller stands to its parent: when it syncs, and what it may decide alone."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Annotated

from souverix.settings.declaration import one_of


@dataclass(frozen=True, slots=True)
class AutonomySection:
    """What a new child may decide while it is cut off. Later, change it with `souverixctl set authority`."""

    #: To create, change, move and delete nodes, and to create and change domains. Absent: it may.
    can_operate_isolated: bool | None = None
    #: To write policies and desired configuration. Absent: it may.
    can_modify_policies: bool | None = None
    #: To set target versions. Absent: it may.
    can_deploy_versions: bool | None = None

    def stated(self) -> dict[str, bool]:
        """Returns the flags that are not absent, by name."""
        return {name: value for name, value in asdict(self).items() if value is not None}


@dataclass(frozen=True, slots=True)
class SyncSection:
    """How a controller syncs with its parent."""

    #: When the controller connects to its parent.
    mode: Annotated[str, one_of("continuous", "periodic", "opportunistic", "manual")] = "continuous"
    #: "periodic": time between two sessions. "opportunistic": how often a link is expected at least. "continuous": the
    #: longest time without a heartbeat. "manual": how often a sync or a bundle is expected. 0: the mode's default.
    frequency_s: float = 0.0
    #: Most events that are sent together. 0: the default.
    batch_size: int = 0
