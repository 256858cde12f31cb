"""The [history] section: retention of superseded values, with per-domain overrides."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from controller.config.receivers import Id
from souverix.settings.declaration import at_least


@dataclass(frozen=True, slots=True)
class HistoryRetention:
    """Retention periods for superseded values.

    Current values, policies, commands and the audit log are never removed.
    """

    #: Retention period for node reports and observed state.
    reports_days: Annotated[float, at_least(1)] = 30.0
    #: Retention period for all other node history, such as connectivity, lifecycle and desired state. The default
    #: covers the same month of the previous year. A log restored from a backup older than this cannot be merged
    #: completely.
    state_days: Annotated[float, at_least(1)] = 400.0
    #: If true, no history is removed. Use this for a legal hold.
    hold: bool = False


@dataclass(frozen=True, slots=True)
class DomainHistorySection:
    """Retention overrides for one domain and its descendants."""

    #: Domain ID.
    domain: Id
    #: Retention period for node reports. Inherited from the parent domain or [history] if unset.
    reports_days: Annotated[float, at_least(1)] | None = None
    #: Retention period for other node history. Inherited from the parent domain or [history] if unset.
    state_days: Annotated[float, at_least(1)] | None = None
    #: If true, no history is removed. Setting it to false does not lift a hold on an ancestor domain or in [history].
    hold: bool = False


@dataclass(frozen=True, slots=True)
class HistorySection(HistoryRetention):
    """How long this replica retains event log history."""

    #: Combined disk quota for the event log and its archive. Above 80% usage, retention is shortened, starting with
    #: reports. Reports are rejected at 95%, and all writes at 100%. Unlimited if unset.
    max_gib: Annotated[float, at_least(1)] | None = None
    #: Directory or object store URL, such as s3://bucket/region-a, that receives copies of completed archive files. A
    #: file is not pruned until it has been copied. If empty, no copies are made.
    copies: str = ""
    domains: tuple[DomainHistorySection, ...] = ()

    @property
    def has_hold(self) -> bool:
        """Whether a retention hold is set globally or for any domain."""
        return self.hold or any(section.hold for section in self.domains)

    def resolve_retention(self, path: Sequence[str]) -> HistoryRetention:
        """Returns the effective retention for a domain, given its path from the root domain."""
        retention: HistoryRetention = self
        for override in (section for domain in path for section in self.domains if section.domain == domain):
            retention = HistoryRetention(
                override.reports_days or retention.reports_days,
                override.state_days or retention.state_days,
                override.hold or retention.hold,
            )
        return retention
