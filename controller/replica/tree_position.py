"""Compares the tree in the settings with the tree in the log. Edited settings cannot give a domain another parent.

A running replica notes its position in a file, so that `check` needs no log.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from controller.config.sections import ConfigError, ControllerConfig
from controller.readmodel.changes import Changes
from federation.state.state import Applied, FederationState
from souverix.trust.durable_files import write_durably

_log = logging.getLogger(__name__)

FILE_NAME = "position.json"

#: The cure for a domain that somebody has put below another parent in the settings.
MOVE_ADVICE = "A domain never changes its parent; to move a site, use `souverixctl federation move` above both"


@dataclass(frozen=True, slots=True)
class Position:
    """Where a log has its controller in the tree."""

    domain: str
    #: The controller above. Empty: this is the root.
    parent_controller: str


def position_in(state: FederationState, domain: str) -> Position | None:
    """Returns the position of a domain's controller, or None before its first contact with the parent."""
    table = state.authority
    path = table.path_of(domain)
    if path is None:
        return None
    above = table.controllers_above(path[-2]) if len(path) > 1 else ()
    return Position(domain, next(iter(above), ""))


def check_parent(config: ControllerConfig, state: FederationState) -> None:
    """Raises `ConfigError` if the settings name another parent than the log."""
    position = position_in(state, config.controller.domain)
    for problem in _parent_problems(config, position) if position else ():
        raise ConfigError(problem)


def position_problems(config: ControllerConfig) -> Iterator[str]:
    """Yields what contradicts the position that this replica has noted last, each with its cure. Only reads."""
    try:
        position = Position(**json.loads(_file_of(config).read_bytes()))
    except (OSError, ValueError, TypeError):
        return
    if position.domain != config.controller.domain:
        return
    yield from _parent_problems(config, position)


def _parent_problems(config: ControllerConfig, position: Position) -> Iterator[str]:
    named, logged = config.parent.controller if config.parent else "", position.parent_controller
    if named != logged and (named or config.trust.genesis):
        cure = f"Name {logged} and its addresses again" if logged else "Remove [parent]"
        yield (
            f"the settings put {position.domain} below {named or 'no controller'}, but its log has it below "
            f"{logged or 'none'}. {cure}, and keep the certificates of before. {MOVE_ADVICE}"
        )


@dataclass(frozen=True, slots=True)
class PositionRecorder:
    """Keeps the file of one replica current. `replayed` waits until its log is replayed."""

    config: ControllerConfig
    state: FederationState
    changes: Changes
    replayed: Callable[[], Awaitable[None]]

    async def run(self) -> None:
        """Runs until cancelled. A failure is only logged, because nothing but `check` reads the file."""
        await self.replayed()
        noted, changed = None, asyncio.Event()

        def note(applied: Applied) -> None:
            if applied.authority_changed:
                changed.set()

        with self.changes.listen(note):
            while True:
                position = position_in(self.state, self.config.controller.domain)
                if position is not None and position != noted:
                    data = json.dumps(asdict(position)).encode()
                    try:
                        await asyncio.to_thread(write_durably, _file_of(self.config), data)
                        noted = position
                    except OSError as error:
                        _log.warning("failed to persist the position", extra={"error": str(error)})
                await changed.wait()
                changed.clear()


def _file_of(config: ControllerConfig) -> Path:
    return config.controller.data_dir / FILE_NAME
