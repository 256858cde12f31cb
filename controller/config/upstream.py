"""The settings by which a controller syncs with its parent."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from souverix.settings.declaration import one_of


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
