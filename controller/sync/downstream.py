"""Applies a parent's downstream settings to its session with one child (decision 117)."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from controller.config.downstream import DownstreamRules
from controller.config.sections import ControllerConfig
from controller.fleet.connectivity.schedule import grace_s
from federation.events import aspects
from federation.events.identifiers import Lane
from federation.state.applied import AppliedCommit
from federation.sync.session import Session

#: The control events that wait in the mode "batch". All others expire, or decide about trust and authority.
_BATCHED: Final = frozenset(
    {
        aspects.POLICY, aspects.DOMAIN_SPEC, aspects.EXISTENCE, aspects.DELIVERY,
        aspects.JOB, aspects.ROLLOUT_RUN, aspects.POLICY_REVISION, aspects.POLICY_HISTORY,
    }
)  # fmt: skip

_CONTROL: Final = frozenset(each for each in aspects.DECLARED if each.lane is Lane.CONTROL)

#: What decides about trust outside of the control lane: a quarantine, the key of an agent, an artifact that is refused.
_TRUST: Final = frozenset(
    {
        aspects.LIFECYCLE, aspects.AGENT_KEY, aspects.RECONNECT_INCIDENT, aspects.ATTESTATION_TRIGGER,
        aspects.ATTESTATION_BASELINE, aspects.ARTIFACT, aspects.ARTIFACT_VERDICT, aspects.TPM_BINDING,
        aspects.ENDORSEMENT_KEY, aspects.TPM_MANUFACTURER,
    }
)  # fmt: skip

#: By mode, the events that are sent at once, together with all that waits.
_URGENT: Final = {"push": _CONTROL | _TRUST, "batch": (_CONTROL - _BATCHED) | _TRUST}


class Downstream:
    """Decides when new commits go to a child. Until `session` has been in sync once, nothing waits."""

    session: Session

    def __init__(self, config: ControllerConfig, children: Mapping[str, str]) -> None:
        """`children` has the domain of each child's controller."""
        self._default = config.downstream
        by_domain = {section.domain: section for section in config.downstream.domains}
        self._sections = {
            controller: by_domain.get(domain) or self._default
            for controller, domain in children.items()
        }
        self._due_s = self._open_until_s = 0.0

    @property
    def may_hold(self) -> bool:
        """Whether changes may wait for any child."""
        return any(section.frequency_s for section in self._sections.values())

    @property
    def has_frequency(self) -> bool:
        """Whether changes may wait for the child of this session."""
        return self._section.frequency_s > 0

    def batch_events(self, child: str) -> int:
        """Returns the most events in one run for a child; 0: the default."""
        return self._sections.get(child, self._default).batch_size

    def note(self, applied: AppliedCommit) -> None:
        """Ends the wait if a commit holds something urgent for the child."""
        section, session = self._section, self.session
        of_others = (each for each in applied.streams if each.origin.controller != session.peer)
        if section.frequency_s and any(map(session.scope.is_sent, of_others)):
            urgent = _URGENT[section.mode]
            if any(key.aspect in urgent and session.shares(key.domain) for key in applied.keys):
                self.flush()

    def flush(self, lasting_s: float = 0.0) -> None:
        """Ends the wait. The next one begins after `lasting_s`."""
        self._due_s = 0.0
        self._open_until_s = max(self._open_until_s, time.monotonic() + lasting_s)

    def is_held(self) -> bool:
        """Tells whether new commits must wait now. If they go, the next wait begins."""
        frequency_s, now_s = self._section.frequency_s, time.monotonic()
        if not frequency_s:
            return False
        is_open = now_s < self._open_until_s or self.session.last_in_sync_ms is None
        if is_open or now_s >= self._due_s:
            self._due_s = now_s + frequency_s
            return False
        return self.session.debt(0).events > 0

    def due_in_s(self, behind_ms: int) -> float | None:
        """Returns the seconds until waiting changes are sent; None unless the settings explain the child's lag."""
        frequency_s = self._section.frequency_s
        is_planned = frequency_s and 0 < behind_ms / 1000 <= frequency_s + grace_s(frequency_s)
        return max(0.0, self._due_s - time.monotonic()) if is_planned else None

    @property
    def _section(self) -> DownstreamRules:
        return self._sections.get(self.session.peer, self._default)
