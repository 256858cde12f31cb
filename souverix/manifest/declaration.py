"""The release manifest schema, and the rules for merging release templates with policy templates."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Annotated, Any

from souverix.formatting import quote_truncated
from souverix.inputs.toml import parse_toml
from souverix.settings.applications import Environment
from souverix.settings.config_files import FILES_KEY, MANIFEST_FILE, MAX_FILES, Command
from souverix.settings.declaration import Rule, from_table, max_entries

_NAME = r"[A-Za-z0-9_][A-Za-z0-9._@+-]{0,99}"

# Paths must be shell-safe, because a glob in a release command can expand to them. Dotfiles are reserved for updaters.
_PATH = Rule(
    "a relative path of at most 8 segments that contain only letters, digits and ._@+- and start "
    "with a letter, digit or _",
    re.compile(rf"{_NAME}(/{_NAME}){{0,7}}").fullmatch,
)

_Path = Annotated[str, _PATH]
_Account = Annotated[str, Rule("a name or a numeric ID", re.compile(_NAME).fullmatch)]
_Mode = Annotated[
    str,
    Rule(
        'a mode such as "0640" that is neither executable nor world-writable', re.compile(r"0?[46][046][04]").fullmatch
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class FileDeclaration:
    """One configuration file."""

    #: The template's path in the archive. If empty, the file exists only when a policy provides a template.
    template: _Path = ""
    #: Defaults to the mode of the file being replaced, or 0644 for a new file.
    mode: _Mode = ""
    #: Default to the owner and group of the file being replaced, or to those of the updater service for a new file.
    owner: _Account = ""
    group: _Account = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The contents of a release's `souverix.toml`."""

    #: The component name and updater to use when the desired state adds this release as a new application. If empty,
    #: the release cannot be added that way.
    component: str = ""
    updater: str = ""
    #: The updater's environment variables. Used only for applications added by the desired state.
    environment: Environment = field(default_factory=dict)
    #: Optional archive path of a hook that can postpone changes. Used only for applications added by the desired state.
    before_change: _Path = ""
    #: Optional shell command that fails if the new configuration files are invalid.
    validate: Command = ""
    #: Shell command that makes the component reload its files. If empty, the component is restarted instead.
    reload: Command = ""
    #: Glob patterns of the paths for which a policy may provide a template.
    policy_files: Annotated[tuple[str, ...], max_entries(MAX_FILES)] = ()
    #: Keyed by path, relative to the component's configuration directory.
    files: Annotated[dict[_Path, FileDeclaration], max_entries(MAX_FILES)] = field(default_factory=dict)


def parse_manifest(text: str) -> Manifest:
    """Parses a TOML manifest. Raises ValueError."""
    try:
        return from_table(Manifest, parse_toml(text.encode()))
    except ValueError as error:
        raise ValueError(f"{MANIFEST_FILE}: {error}") from error


def split_configuration(configuration: Mapping[str, Any]) -> tuple[dict[str, str], dict[str, Any]]:
    """Splits a configuration into its templates, keyed by path, and its other values. Raises ValueError.

    Null templates are ignored.
    """
    values = dict(configuration)
    files = values.pop(FILES_KEY, None)
    if not isinstance(files, dict | None):
        raise ValueError(f"{FILES_KEY} must be an object that maps file paths to templates")
    templates = {path: text for path, text in (files or {}).items() if text is not None}
    for path, text in templates.items():
        if not _PATH.accepts(path):
            raise ValueError(f"{FILES_KEY}: {quote_truncated(path)} must be {_PATH.expected}")
        if not isinstance(text, str):
            raise ValueError(f"{FILES_KEY}: the template for {path} must be a string")
    return merge_templates({}, templates, None), values


def merge_templates(
    release_templates: Mapping[str, str], policy_templates: Mapping[str, str], allowed_patterns: Sequence[str] | None
) -> dict[str, str]:
    """Returns all of a component's templates by path. Policy templates take precedence. Raises ValueError.

    `allowed_patterns` contains the `policy_files` patterns, or is None if the policy may provide any file.
    """
    for path in policy_templates:
        if allowed_patterns is not None and not any(_matches(path, pattern) for pattern in allowed_patterns):
            raise ValueError(
                f"policies are not allowed to set file {path}; add it to policy_files in the release or on the node"
            )
    templates = {**release_templates, **policy_templates}
    if len(templates) > MAX_FILES:
        raise ValueError(f"too many configuration files ({len(templates)}, limit {MAX_FILES} per component)")
    for path in templates:
        if path.rpartition("/")[2] == MANIFEST_FILE:
            raise ValueError(f"{path}: this file name is reserved for the release manifest")
        if any(other_path.startswith(f"{path}/") for other_path in templates):
            raise ValueError(f"{path} is declared as both a file and a directory")
    return templates


def _matches(path: str, pattern: str) -> bool:
    path_segments, pattern_segments = path.split("/"), pattern.split("/")
    return len(path_segments) == len(pattern_segments) and all(
        map(fnmatchcase, path_segments, pattern_segments, strict=True)
    )
