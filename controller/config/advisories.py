"""The settings of [advisories]: where feeds come from, and when they are old."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from souverix.settings.declaration import at_least


@dataclass(frozen=True, slots=True)
class AdvisoriesSection:
    """The feeds of advisories."""

    #: A feed is old if the newest record of its last whole archive is older than this. That is an attention item.
    max_age_days: Annotated[float, at_least(1, 3660)] = 7.0
