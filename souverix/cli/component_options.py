"""The options that set the versions, updaters and configurations of components.

Each value names its component, as in `--version sip=2.0` or `--config sip:expires=600`. The name may be omitted where
only one component is possible.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import click

from souverix.cli.documents import (
    Encrypt,
    edit_configuration,
    read_configuration,
    read_secret,
    split_assignment,
)
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.settings.options import combined, option
from souverix.v1 import node_pb2, policy_pb2

#: The options that build configuration documents.
config_options = combined(
    option(
        "--config-file [NAME=]FILE",
        "The component's whole configuration, in YAML or JSON; - is stdin. Repeatable.",
        "config_files",
        multiple=True,
    ),
    option(
        "--config [NAME:]KEY=VALUE",
        "One configuration value, such as sip:log.level=debug. VALUE is parsed as JSON, or else taken as a string."
        " Repeatable.",
        "assignments",
        multiple=True,
    ),
    option(
        "--secret [NAME:]KEY=FILE",
        "One secret configuration value, read from FILE and encrypted before it is sent; - is stdin. Repeatable.",
        "secrets",
        multiple=True,
        type=read_secret,
    ),
)

#: The options that edit the components of a policy or a node override.
declaration_options = combined(
    option(
        "--version [NAME=]VERSION",
        "Version of the component NAME, such as sip=2.1.0; sip= stops declaring a version. You can omit the name, also"
        " in the configuration options, if only one component is possible. Repeatable.",
        "versions",
        multiple=True,
    ),
    option(
        "--updater NAME=UPDATER",
        "Install a component, such as redis=systemd. redis=removed uninstalls it, and redis=purged also deletes its"
        " data. Repeatable.",
        "updaters",
        multiple=True,
    ),
    config_options,
    option(
        "--unset-config [NAME:]KEY",
        "Stop declaring a configuration value, so that it is inherited again. To remove an inherited value, use"
        " --config NAME:KEY=null. Repeatable.",
        "unset_keys",
        multiple=True,
    ),
    option(
        "--config-mode",
        "Whether the configurations are merged into the inherited ones by key, or replace them. Default: the current"
        " mode, which is initially merge.",
        "configuration_mode",
        type=click.Choice(["merge", "replace"]),
    ),
)

#: The field of `ComponentSpec` that each NAME=VALUE option sets.
COMPONENT_FIELDS = {"versions": "target_version", "updaters": "updater"}


@dataclass
class _Edit:
    """The option values for one component, without its name."""

    fields: dict[str, str] = field(default_factory=dict)
    config_file: str | None = None
    assignments: list[str] = field(default_factory=list)
    secrets: list[tuple[str, str]] = field(default_factory=list)
    unset_keys: list[str] = field(default_factory=list)


class ComponentEdits:
    """The component options of one command line. The instance is false if none was given.

    `encrypt` encrypts secret values. Raises `BadInput` and `FilesUnusable`.
    """

    def __init__(self, option_values: Mapping[str, Any], encrypt: Encrypt) -> None:
        self._option_values, self._encrypt = option_values, encrypt
        self._edits = _parse(option_values, default_name="")
        # A write may be retried, and stdin or a pipe can be read only once.
        self._files = {
            path: read_configuration(path, encrypt)
            for edit in self._edits.values()
            if (path := edit.config_file) is not None
        }

    def __bool__(self) -> bool:
        return bool(self._edits)

    def apply_to(
        self,
        spec: policy_pb2.PolicySpec | node_pb2.DesiredState,
        find_components: Callable[[], Collection[str]],
    ) -> None:
        """Edits the components of `spec`, and drops those that no longer declare anything.

        `find_components` returns the components that a value without a name could refer to. It is called only if there
        is such a value. Raises `BadInput`.
        """
        edits = self._edits
        if "" in edits:
            name = _only_component({*find_components(), *edits} - {""})
            edits = _parse(self._option_values, default_name=name)
        for name, edit in edits.items():
            self._apply(edit, name, spec.components[name])
            if not spec.components[name].ByteSize():
                del spec.components[name]

    def _apply(self, edit: _Edit, name: str, component: node_pb2.ComponentSpec) -> None:
        for field_name, value in edit.fields.items():
            setattr(component, field_name, value)
        if edit.config_file is not None:
            component.configuration.CopyFrom(self._files[edit.config_file])
        if edit.unset_keys and not component.HasField("configuration"):
            raise BadInput(
                f"cannot unset {edit.unset_keys[0]}: no configuration of {name} is declared here",
                f"check the name; to remove an inherited value, use --config {name}:{edit.unset_keys[0]}=null",
            )
        edit_configuration(
            component.configuration, edit.assignments, edit.secrets, self._encrypt, edit.unset_keys
        )


def reported_components(session: Session, **selection: Any) -> set[str]:
    """Returns the components that nodes report. `selection` holds fields of `CountNodesRequest`. Raises `Refused`."""
    reply = session.connection.call(node_pb2.CountNodesRequest(group_by="components", **selection))
    return {group.value for group in reply.groups if group.value}


def components_of(node: node_pb2.Node) -> set[str]:
    """Returns the components that a node reports or should run."""
    return {
        *node.desired_state.components,
        *node.effective_desired_state.desired_state.components,
        *(each.name for each in node.actual_state.components),
    }


def _parse(option_values: Mapping[str, Any], default_name: str) -> dict[str, _Edit]:
    """Groups the option values by component."""
    edits: dict[str, _Edit] = defaultdict(_Edit)

    def split(text: str, separator: str) -> tuple[_Edit, str]:
        name, found, rest = text.partition(separator)
        # A separator can also be part of a path, as in ./a=b.yaml, or of a value, as in url=sip:host.
        if not found or "/" in name or "=" in name:
            name, rest = "", text
        return edits[name.strip() or default_name], rest

    for text in option_values.get("versions", ()):
        edit, version = split(text, "=")
        edit.fields["target_version"] = version
    for name, updater in map(split_assignment, option_values.get("updaters", ())):
        edits[name].fields["updater"] = updater
    for text in option_values.get("config_files", ()):
        edit, path = split(text, "=")
        if edit.config_file is not None:
            raise BadInput(
                f"{edit.config_file} and {path} are given for the same component",
                "give one --config-file NAME=FILE per component",
            )
        edit.config_file = path
    for text in option_values.get("assignments", ()):
        edit, assignment = split(text, ":")
        edit.assignments.append(assignment)
    for text, secret in option_values.get("secrets", ()):
        edit, key = split(text, ":")
        edit.secrets.append((key, secret))
    for text in option_values.get("unset_keys", ()):
        edit, key = split(text, ":")
        edit.unset_keys.append(key)
    return edits


def _only_component(candidates: Collection[str]) -> str:
    if len(candidates) == 1:
        return next(iter(candidates))
    reason = (
        f"it could be {' or '.join(sorted(candidates))}"
        if candidates
        else "none is declared here or reported by the selected nodes"
    )
    example = min(candidates, default="NAME")
    raise BadInput(
        f"an option does not name its component, and {reason}",
        f"add the name, as in --version {example}=2.0 or --config {example}:KEY=VALUE",
    )
