"""The `[scripts]` table of the agent's configuration file."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated

from souverix.settings.declaration import Rule, max_entries

_Directory = Annotated[str, Rule("an absolute path", re.compile(r"/[^\0]*").fullmatch)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptSettings:
    """The scripts that operators may run on this node (docs/reference/scripts.md). By default, there are none."""

    #: Directories that contain scripts, each an executable NAME with its declaration NAME.toml.
    directories: Annotated[tuple[_Directory, ...], max_entries(16)] = ()
    #: Whether operators may run the scripts of installed releases, which are named COMPONENT/SCRIPT.
    allow_releases: bool = False

    @property
    def is_enabled(self) -> bool:
        """Whether the node's owner allows any scripts."""
        return bool(self.directories) or self.allow_releases
