"""Batches the changes that a parent sends to a child, according to the `[downstream]` configuration."""

import time
from collections.abc import Mapping
from typing import Final

from controller.config.sections import ControllerConfig, DownstreamRules
from controller.fleet.connectivity.schedule import grace_s
from federation.state.applied import AppliedCommit
from federation.sync.session import SyncSession
from souverix.internal.v1.aspect_pb2 import URGENCY_IMMEDIATE, URGENCY_PUSHED

#: For each mode, the urgencies that trigger an immediate flush of all deferred changes.
_FLUSHING_URGENCIES: Final = {"push": (URGENCY_IMMEDIATE, URGENCY_PUSHED), "batch": (URGENCY_IMMEDIATE,)}


class DownstreamBatcher:
    """Decides when new commits are sent to a child. Nothing is deferred until `session` has caught up once."""

    session: SyncSession

    def __init__(self, config: ControllerConfig, children: Mapping[str, str]) -> None:
        """`children` maps each child's controller ID to its domain."""
        self._default = config.downstream
        by_domain = {section.domain: section for section in config.downstream.domains}
        self._sections = {controller: by_domain.get(domain) or self._default for controller, domain in children.items()}
        self._due_s = self._suspended_until_s = 0.0

    @property
    def may_defer(self) -> bool:
        """Whether changes can be deferred for any child."""
        return any(section.frequency_s for section in self._sections.values())

    @property
    def is_batching(self) -> bool:
        """Whether changes can be deferred for this session's child."""
        return self._section.frequency_s > 0

    def batch_events(self, child: str) -> int:
        """Returns the maximum number of events per batch for a child, or 0 to use the default."""
        return self._sections.get(child, self._default).batch_size

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Flushes deferred changes if a commit contains an urgent event for the child."""
        section, session = self._section, self.session
        other_origin_streams = (stream for stream in applied_commit.streams if stream.origin.controller != session.peer)
        if section.frequency_s and any(map(session.scope.is_sent, other_origin_streams)):
            urgencies = _FLUSHING_URGENCIES[section.mode]
            if any(
                key.aspect.options.urgency in urgencies and session.is_shared(key.domain) for key in applied_commit.keys
            ):
                self.flush()

    def flush(self, duration_s: float = 0.0) -> None:
        """Releases deferred changes, and suspends batching for `duration_s` seconds."""
        self._due_s = 0.0
        self._suspended_until_s = max(self._suspended_until_s, time.monotonic() + duration_s)

    def should_defer(self) -> bool:
        """Returns whether new commits must be deferred. If a batch is due, this also schedules the next one."""
        frequency_s, now_s = self._section.frequency_s, time.monotonic()
        if not frequency_s:
            return False
        is_batching_suspended = now_s < self._suspended_until_s or self.session.last_in_sync_ms is None
        if is_batching_suspended or now_s >= self._due_s:
            self._due_s = now_s + frequency_s
            return False
        return self.session.debt(0).events > 0

    def due_in_s(self, behind_ms: int) -> float | None:
        """Returns the seconds until the next batch, or None if the child's lag (`behind_ms`) is not caused by
        batching.
        """
        frequency_s = self._section.frequency_s
        is_planned = frequency_s and 0 < behind_ms / 1000 <= frequency_s + grace_s(frequency_s)
        return max(0.0, self._due_s - time.monotonic()) if is_planned else None

    @property
    def _section(self) -> DownstreamRules:
        return self._sections.get(self.session.peer, self._default)
