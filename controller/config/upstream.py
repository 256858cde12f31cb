"""The [sync] section: how a controller syncs with its parent."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from souverix.settings.declaration import one_of


@dataclass(frozen=True, slots=True)
class SyncSection:
    """How a controller syncs with its parent."""

    #: When the controller connects to its parent.
    mode: Annotated[str, one_of("continuous", "periodic", "opportunistic", "manual")] = "continuous"
    #: The meaning depends on the mode: the interval between sessions ("periodic"), the longest expected time without a
    #: link ("opportunistic"), the maximum time between heartbeats ("continuous"), or the expected interval between
    #: syncs or bundles ("manual"). 0 selects the mode's default.
    frequency_s: float = 0.0
    #: Maximum number of events per batch. 0 selects the default.
    batch_size: int = 0
