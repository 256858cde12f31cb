"""The settings of [history]: how long a replica keeps replaced values, in general and for single domains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from controller.config.receivers import Id
from souverix.settings.declaration import at_least


@dataclass(frozen=True, slots=True)
class HistoryRetention:
    """How long values are kept that newer ones have replaced. Present values, policies, commands and the audit log are
    never removed.
    """

    #: Reports of nodes, and what was observed on them.
    reports_days: Annotated[float, at_least(1)] = 30.0
    #: Everything else about nodes, such as their connectivity, lifecycle and declared state. The default includes the
    #: same month of the year before. A log that is restored from an older backup cannot be merged completely.
    state_days: Annotated[float, at_least(1)] = 400.0
    #: True: nothing is removed, for example because of a legal hold.
    hold: bool = False


@dataclass(frozen=True, slots=True)
class DomainHistorySection:
    """The history of one domain and of the domains below it."""

    #: Id of the domain.
    domain: Id
    #: Without it: as in the domain above, or in [history].
    reports_days: Annotated[float, at_least(1)] | None = None
    #: Without it: as in the domain above, or in [history].
    state_days: Annotated[float, at_least(1)] | None = None
    #: True: nothing is removed. False does not lift a hold of a domain above, or of [history].
    hold: bool = False


@dataclass(frozen=True, slots=True)
class HistorySection(HistoryRetention):
    """How long this replica keeps the history of its log."""

    #: Disk space that the log and its archive may use together. Above 80 %, history is kept for a shorter time: first
    #: reports, then the rest. At 95 %, reports are refused, and at 100 % all writes. Without it, there is no limit.
    max_gib: Annotated[float, at_least(1)] | None = None
    #: Where complete files of the archive are copied to: a directory, or an object store such as s3://bucket/region-a.
    #: Nothing is removed from a file before it is copied. Empty: no copies.
    copies: str = ""
    domains: tuple[DomainHistorySection, ...] = ()

    @property
    def has_hold(self) -> bool:
        """Whether anything is on hold."""
        return self.hold or any(each.hold for each in self.domains)

    def of(self, path: Sequence[str]) -> HistoryRetention:
        """Returns the settings for the last domain of a path from the root."""
        retention: HistoryRetention = self
        for override in (each for domain in path for each in self.domains if each.domain == domain):
            retention = HistoryRetention(
                override.reports_days or retention.reports_days,
                override.state_days or retention.state_days,
                override.hold or retention.hold,
            )
        return retention
