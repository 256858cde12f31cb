"""Checks the configured parent against the log, so that editing the configuration cannot reparent a domain.

A running replica caches its position in a file, so that `souverix-controller check` does not have to open the log.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from controller.config.sections import ConfigError, ControllerConfig
from controller.readmodel.changes import Changes
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.state import FederationState
from souverix.files import write_durably
from souverix.settings.stored import select_known_fields

_log = logging.getLogger(__name__)

FILE_NAME = "position.json"

#: The hint shown when the configured parent has been changed.
MOVE_ADVICE = (
    "A domain's parent cannot be changed; to move a site, run `souverixctl federation move` at a common "
    "ancestor of the old and new parents"
)


@dataclass(frozen=True, slots=True)
class TreePosition:
    """A controller's position in the domain tree, according to its log."""

    domain: str
    #: The parent controller's ID, or empty for the root.
    parent_controller: str


def find_tree_position(state: FederationState, domain: str) -> TreePosition | None:
    """Returns the position of a domain's controller, or None before its first contact with the parent."""
    authority_table = state.authority
    path = authority_table.get_path(domain)
    if path is None:
        return None
    ancestors = authority_table.controllers_on_path(path[-2]) if len(path) > 1 else ()
    return TreePosition(domain, next(iter(ancestors), ""))


def check_parent(config: ControllerConfig, state: FederationState) -> None:
    """Raises `ConfigError` if the configured parent differs from the parent recorded in the log."""
    position = find_tree_position(state, config.controller.domain)
    for problem in _iter_parent_problems(config, position) if position else ():
        raise ConfigError(problem)


def position_problems(config: ControllerConfig) -> Iterator[str]:
    """Yields an error message if the configured parent differs from the parent cached in the data directory."""
    try:
        position = TreePosition(**select_known_fields(TreePosition, json.loads(_position_path(config).read_bytes())))
    except OSError, ValueError, TypeError:
        return
    if position.domain != config.controller.domain:
        return
    yield from _iter_parent_problems(config, position)


def _iter_parent_problems(config: ControllerConfig, position: TreePosition) -> Iterator[str]:
    configured_parent, recorded_parent = config.parent.controller if config.parent else "", position.parent_controller
    if configured_parent != recorded_parent and (configured_parent or config.trust.genesis):
        remedy = f"Set [parent] back to {recorded_parent} and its addresses" if recorded_parent else "Remove [parent]"
        yield (
            f"the configured parent of {position.domain} is {configured_parent or 'none'}, but the event log "
            f"records {recorded_parent or 'none'}. {remedy}, and keep the previous certificates. {MOVE_ADVICE}"
        )


@dataclass(frozen=True, slots=True)
class PositionRecorder:
    """Keeps a replica's position file up to date. `replayed` waits for the initial log replay."""

    config: ControllerConfig
    state: FederationState
    changes: Changes
    replayed: Callable[[], Awaitable[None]]

    async def run(self) -> None:
        """Updates the file until cancelled. Failures are only logged, because only `check` reads the file."""
        await self.replayed()
        saved_position, changed = None, asyncio.Event()

        @listens_to(Topic.AUTHORITY_CHANGES)
        def on_commit(_: AppliedCommit) -> None:
            changed.set()

        with self.changes.listen(on_commit):
            while True:
                position = find_tree_position(self.state, self.config.controller.domain)
                if position is not None and position != saved_position:
                    data = json.dumps(asdict(position)).encode()
                    try:
                        await asyncio.to_thread(write_durably, _position_path(self.config), data)
                        saved_position = position
                    except OSError as error:
                        _log.warning(
                            "failed to persist the controller's position in the domain tree",
                            extra={"error": str(error)},
                        )
                await changed.wait()
                changed.clear()


def _position_path(config: ControllerConfig) -> Path:
    return config.controller.data_dir / FILE_NAME
