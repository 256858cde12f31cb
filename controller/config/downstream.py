"""The settings by which a controller sends to its children."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from controller.config.receivers import Id
from souverix.settings.declaration import one_of


@dataclass(frozen=True, slots=True)
class DownstreamRules:
    """How a controller sends changes to a child over a link that stays open."""

    #: What does not wait for `frequency_s`. "push": everything on the control lane, such as policies and rollouts.
    #: "batch": only commands, and what decides about trust and authority.
    mode: Annotated[str, one_of("push", "batch")] = "push"
    #: Longest time that other changes wait, to be sent together. 0: nothing waits.
    frequency_s: float = 0.0
    #: Most events that are sent together. 0: 2000.
    batch_size: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainDownstreamSection(DownstreamRules):
    """Settings for one child. All settings of [downstream] are possible, and are the defaults."""

    #: Id of the child's domain.
    domain: Id


@dataclass(frozen=True, slots=True)
class DownstreamSection(DownstreamRules):
    """How a controller sends changes to its children over links that stay open."""

    domains: tuple[DomainDownstreamSection, ...] = ()
