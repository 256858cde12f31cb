"""Options that set component versions, updaters and configuration.

Each value starts with a component name, as in `--version sip=2.0` or `--config sip:expires=600`. The name may be
omitted if it is unambiguous.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import click

from souverix.cli.configuration_keys import edit_configuration, format_key, has_key, parse_key, unset_key
from souverix.cli.documents import Encrypt, read_configuration, read_secret, split_assignment
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.field_paths import quote_segment, unquote_path
from souverix.manual_changes import paths_overlap
from souverix.settings.options import combined, option
from souverix.v1 import apply_pb2, node_pb2, policy_pb2

#: The options that edit the components of a policy or a node override.
declaration_options = combined(
    option(
        "--version [NAME=]VERSION",
        "Desired version of component NAME, such as sip=2.1.0; use sip= to unset it. If there is "
        "only one component, you can omit NAME here and in the configuration options. Repeatable.",
        "versions",
        multiple=True,
    ),
    option(
        "--updater NAME=UPDATER",
        "Install a component with the given updater, such as redis=systemd. Use redis=removed to "
        "uninstall it, or redis=purged to also delete its data. Repeatable.",
        "updaters",
        multiple=True,
    ),
    option(
        "--config-file [NAME=]FILE",
        "YAML or JSON file with the component's complete configuration, or - for stdin. Repeatable.",
        "config_files",
        multiple=True,
    ),
    option(
        "--config [NAME:]KEY=VALUE",
        "Set a configuration value, such as sip:log.level=debug. VALUE is parsed as JSON if "
        "possible, and is otherwise a string. Put a key that contains dots in double quotes, as in "
        "'os:\"vm.swappiness\"=10'. Repeatable.",
        "assignments",
        multiple=True,
    ),
    option(
        "--secret [NAME:]KEY=FILE",
        "Set a secret configuration value from FILE, or - for stdin. The value is encrypted before "
        "it is sent. Repeatable.",
        "secrets",
        multiple=True,
        type=read_secret,
    ),
    option(
        "--unset-config [NAME:]KEY",
        "Unset a configuration value, so that the inherited value applies again. To remove an "
        "inherited value, use --config NAME:KEY=null. Repeatable.",
        "unset_keys",
        multiple=True,
    ),
    option(
        "--config-mode",
        "Whether to merge the configuration into the inherited configuration or replace it. Only replace "
        "erases the keys that a node had before its first declaration. Default: the current mode, initially merge.",
        "configuration_mode",
        type=click.Choice(["merge", "replace"]),
    ),
)


@dataclass
class _ComponentEdit:
    """The option values that apply to one component."""

    fields: dict[str, str] = field(default_factory=dict)
    config_file: str | None = None
    assignments: list[str] = field(default_factory=list)
    secrets: list[tuple[str, str]] = field(default_factory=list)
    unset_keys: list[str] = field(default_factory=list)

    def set_field(self, name: str, value: str, flag: str) -> None:
        """Records the value that the option `flag` gives a field. Raises `BadInput` if it already has another."""
        if self.fields.setdefault(name, value) != value:
            raise BadInput(
                f"{flag} is specified more than once for the same component: {self.fields[name]!r} and {value!r}",
                f"specify one {flag} per component",
            )

    def iter_paths(self) -> Iterator[str]:
        """Yields the path of each value that the options name, relative to the component."""
        yield from self.fields
        if self.config_file is not None:
            yield "configuration"
        assigned_keys = (key for key, _ in (*map(split_assignment, self.assignments), *self.secrets))
        for key in (*assigned_keys, *self.unset_keys):
            yield f"configuration.{format_key(parse_key(key))}"


class ComponentEdits:
    """The component options on a command line. An instance is falsy if no such option was given.

    `encrypt` encrypts secret values. Raises `BadInput` and `FilesUnusable`.
    """

    def __init__(self, option_values: Mapping[str, Any], encrypt: Encrypt) -> None:
        self._option_values, self._encrypt = option_values, encrypt
        self._edits = _group_by_component(option_values, default_name="")
        # A write may be retried, and stdin or a pipe can be read only once.
        self._files = {
            path: read_configuration(path, encrypt)
            for edit in self._edits.values()
            if (path := edit.config_file) is not None
        }

    def __bool__(self) -> bool:
        return bool(self._edits)

    @property
    def file_contents(self) -> list[bytes]:
        """The serialized documents from --config-file, in which secrets are encrypted."""
        return [document.SerializeToString(deterministic=True) for document in self._files.values()]

    def apply_to(
        self,
        spec: policy_pb2.PolicySpec | node_pb2.DesiredState,
        find_components: Callable[[], Collection[str]],
        status: apply_pb2.ApplyStatus,
    ) -> list[str]:
        """Applies the edits to the components in `spec`, and returns the paths of the values that the options name.

        Components that end up empty are removed. If an option omits the component name, `find_components` is called to
        list the candidate names. `status` has the resource's open conflicts. Raises `BadInput`.
        """
        edits = self._edits
        if "" in edits:
            name = _require_single_component({*find_components(), *edits} - {""})
            edits = _group_by_component(self._option_values, default_name=name)
        for name, edit in edits.items():
            self._apply(edit, name, spec.components[name], status)
            if not spec.components[name].ByteSize():
                del spec.components[name]
        return [f"components.{quote_segment(name)}.{path}" for name in edits for path in edits[name].iter_paths()]

    def _apply(
        self, edit: _ComponentEdit, name: str, component: node_pb2.ComponentSpec, status: apply_pb2.ApplyStatus
    ) -> None:
        for field_name, value in edit.fields.items():
            setattr(component, field_name, value)
        if edit.config_file is not None:
            component.configuration.CopyFrom(self._files[edit.config_file])
        if edit.unset_keys and not component.HasField("configuration"):
            raise BadInput(
                f"cannot unset {edit.unset_keys[0]}: this resource has no configuration for component {name}",
                "check the component name; to remove an inherited value, use --config "
                f"{name}:{edit.unset_keys[0]}=null",
            )
        for key in edit.unset_keys:
            if not (has_key(component.configuration, key) or _is_contested(status, name, key) or _may_be_retry()):
                raise BadInput(
                    f"cannot unset {key}: this resource does not set that key for component {name}",
                    f"check the key; to remove an inherited value, use --config {name}:{key}=null",
                )
        for key in edit.unset_keys:
            unset_key(component.configuration, parse_key(key))
        edit_configuration(component.configuration, edit.assignments, edit.secrets, self._encrypt)


def _is_contested(status: apply_pb2.ApplyStatus, component: str, key: str) -> bool:
    """Returns whether a configuration key is in conflict, so that unsetting it decides the conflict."""
    path = unquote_path(f"components.{quote_segment(component)}.configuration.{key}")
    fields = (field for change in status.manual_changes if change.conflict for field in change.fields)
    return any(paths_overlap(field, f"{field.partition('.')[0]}.{path}") for field in fields)


def _may_be_retry() -> bool:
    """Returns whether the user has passed --request-id, in which case an earlier run may have made the change."""
    return click.get_current_context().get_parameter_source("request_id") is click.core.ParameterSource.COMMANDLINE


def fetch_reported_components(session: Session, **selection: Any) -> set[str]:
    """Returns the names of the components that the selected nodes report.

    `selection` contains `CountNodesRequest` fields. Raises `ApiError`.
    """
    reply = session.connection.call(node_pb2.CountNodesRequest(group_by="components", **selection))
    return {group.value for group in reply.groups if group.value}


def get_node_component_names(node: node_pb2.Node) -> set[str]:
    """Returns the names of the components in a node's desired or actual state."""
    return {
        *node.desired_state.components,
        *node.effective_desired_state.desired_state.components,
        *(component.name for component in node.actual_state.components),
    }


def _group_by_component(option_values: Mapping[str, Any], default_name: str) -> dict[str, _ComponentEdit]:
    """Groups the option values by component."""
    edits: dict[str, _ComponentEdit] = defaultdict(_ComponentEdit)

    def split(text: str, separator: str) -> tuple[_ComponentEdit, str]:
        name, matched_separator, rest = text.partition(separator)
        # A separator can also be in a path, as in ./a=b.yaml, in a value, as in url=sip:host, or in a quoted key.
        if not matched_separator or any(char in name for char in '/="'):
            name, rest = "", text
        return edits[name.strip() or default_name], rest

    for text in option_values.get("versions", ()):
        edit, version = split(text, "=")
        edit.set_field("target_version", version, "--version")
    for name, updater in map(split_assignment, option_values.get("updaters", ())):
        edits[name].set_field("updater", updater, "--updater")
    for text in option_values.get("config_files", ()):
        edit, path = split(text, "=")
        if edit.config_file is not None:
            raise BadInput(
                f"multiple configuration files for the same component: {edit.config_file} and {path}",
                "specify one --config-file NAME=FILE per component",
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


def _require_single_component(candidates: Collection[str]) -> str:
    """Returns the only candidate component name. Raises `BadInput` unless there is exactly one."""
    if len(candidates) == 1:
        return next(iter(candidates))
    reason = (
        f"it could be {' or '.join(sorted(candidates))}"
        if candidates
        else "no component is declared in this resource or reported by the selected nodes"
    )
    example = min(candidates, default="NAME")
    raise BadInput(
        f"cannot infer the component name: {reason}",
        f"specify the component, as in --version {example}=2.0 or --config {example}:KEY=VALUE",
    )
