"""What a manifest can say, and which templates a component gets from its release and its configuration."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Annotated, Any

from souverix.settings.applications import Environment
from souverix.settings.config_files import FILES_KEY, MANIFEST_FILE, MAX_FILES, Command
from souverix.settings.declaration import Rule, from_table, max_entries

_NAME = r"[A-Za-z0-9_][A-Za-z0-9._@+-]{0,99}"

# A path can reach a shell by a pattern in the release's commands. Hidden files are those of updaters.
_PATH = Rule(
    "a relative path of at most 8 names of letters, digits and ._@+-, each beginning with a letter, digit or _",
    re.compile(rf"{_NAME}(/{_NAME}){{0,7}}").fullmatch,
)

_Path = Annotated[str, _PATH]
_Account = Annotated[str, Rule("a name or a number", re.compile(_NAME).fullmatch)]
_Mode = Annotated[
    str,
    Rule(
        'a mode such as "0640", not executable and not writable by all',
        re.compile(r"0?[46][046][04]").fullmatch,
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class FileDeclaration:
    """One configuration file."""

    #: The path of its template in the archive. Empty: the file exists only if a policy gives the template.
    template: _Path = ""
    #: Empty: that of the file that it replaces, or else 0644.
    mode: _Mode = ""
    #: Empty: those of the file that it replaces, or else of the updating process.
    owner: _Account = ""
    group: _Account = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """What a release says about itself."""

    #: The name under which a declaration may add it, and with which updater. Empty: it cannot be added.
    component: str = ""
    updater: str = ""
    #: The updater's variables, if a declaration has added it.
    environment: Environment = field(default_factory=dict)
    #: The path in the archive of a program that can postpone changes, if a declaration has added it. Empty: none.
    before_change: _Path = ""
    #: A shell command that fails if the new files are wrong. Empty: none.
    validate: Command = ""
    #: A shell command that makes the component read its files again. Empty: it is restarted.
    reload: Command = ""
    #: Patterns of the paths for which a policy may give the template.
    policy_files: Annotated[tuple[str, ...], max_entries(MAX_FILES)] = ()
    #: By their paths in the component's configuration directory.
    files: Annotated[dict[_Path, FileDeclaration], max_entries(MAX_FILES)] = field(
        default_factory=dict
    )


def parse_manifest(text: str) -> Manifest:
    """Returns the manifest in a text. Raises ValueError."""
    try:
        return from_table(Manifest, tomllib.loads(text))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{MANIFEST_FILE}: {error}") from error


def split_configuration(configuration: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, Any]]:
    """Returns the templates of a configuration by path, and its other values. Raises ValueError.

    A template that is null counts as absent.
    """
    values = dict(configuration)
    declared = values.pop(FILES_KEY, None)
    if not isinstance(declared, dict | None):
        raise ValueError(f"{FILES_KEY} must be an object: the template of each file, by its path")
    templates = {path: text for path, text in (declared or {}).items() if text is not None}
    for path, text in templates.items():
        if not _PATH.accepts(path):
            raise ValueError(f"{FILES_KEY}: {path!r:.80} must be {_PATH.expected}")
        if not isinstance(text, str):
            raise ValueError(f"{FILES_KEY}: the template of {path} must be text")
    return merged_templates({}, templates, None), values


def merged_templates(
    of_release: Mapping[str, str], of_policy: Mapping[str, str], allowed: Sequence[str] | None
) -> dict[str, str]:
    """Returns all templates of a component, by path. Those of the policy win. Raises ValueError.

    `allowed` are the patterns of `policy_files`. None: the policy may give any file.
    """
    for path in of_policy:
        if allowed is not None and not any(_matches(path, each) for each in allowed):
            raise ValueError(
                f"a policy may not give the file {path}: add it to policy_files, in the release or on the node"
            )
    templates = {**of_release, **of_policy}
    if len(templates) > MAX_FILES:
        raise ValueError(f"there are {len(templates)} files, and a component can have {MAX_FILES}")
    for path in templates:
        if path.rpartition("/")[2] == MANIFEST_FILE:
            raise ValueError(f"{path}: only a release has a manifest; choose another name")
        if any(other.startswith(f"{path}/") for other in templates):
            raise ValueError(f"{path} is declared as a file and as a directory: rename one")
    return templates


def _matches(path: str, pattern: str) -> bool:
    names, patterns = path.split("/"), pattern.split("/")
    return len(names) == len(patterns) and all(map(fnmatchcase, names, patterns))
