"""The [downstream] section: how a controller sends changes to its children."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from controller.config.receivers import Id
from souverix.settings.declaration import one_of


@dataclass(frozen=True, slots=True)
class DownstreamRules:
    """How a controller sends changes to a child over a persistent link."""

    #: Selects the changes that are sent immediately instead of waiting for `frequency_s`. With "push", these are all
    #: control lane changes, such as policies and rollouts. With "batch", they are only commands, trust changes and
    #: authority changes.
    mode: Annotated[str, one_of("push", "batch")] = "push"
    #: Maximum time that other changes are delayed for batching. 0 disables the delay.
    frequency_s: float = 0.0
    #: Maximum number of events per batch. 0 selects the default of 2000.
    batch_size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainDownstreamSection(DownstreamRules):
    """Overrides for one child domain. Accepts every [downstream] setting and inherits the values that it omits."""

    #: ID of the child domain.
    domain: Id


@dataclass(frozen=True, slots=True)
class DownstreamSection(DownstreamRules):
    """How a controller sends changes to its children over persistent links."""

    domains: tuple[DomainDownstreamSection, ...] = ()
