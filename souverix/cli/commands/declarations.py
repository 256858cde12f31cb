"""Converts between resources and declarative resource files (docs/reference/resource-files.md)."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options
from souverix.cli.commands.domain_files import complete_controller, iter_controller_paths, serialize_controller
from souverix.cli.commands.federation.domains import DOMAINS
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.commands.fleet.relationships import RELATIONSHIPS
from souverix.cli.commands.resource_files import find_resource_files
from souverix.cli.commands.supply.artifacts import ARTIFACTS
from souverix.cli.commands.supply.artifacts import POLICIES as SUPPLY_POLICIES
from souverix.cli.commands.trust.access import BINDINGS
from souverix.cli.commands.trust.attestation import POLICIES as ATTESTATION_POLICIES
from souverix.cli.documents import STDIN, BadField, Location, iter_documents, parse_into, prefix_errors, read_text
from souverix.cli.resources import COMPUTED_FIELD, Resource
from souverix.client.errors import BadInput, ClientError
from souverix.id_fields import names_to_ids
from souverix.manual_changes import OWNER_LABEL

#: The resource kinds that files can declare, keyed by top-level document key, in dependency order. Role bindings come
#: last because they can remove the caller's own role.
KINDS = {
    "domain": DOMAINS,
    "supplyPolicy": SUPPLY_POLICIES,
    "artifact": ARTIFACTS,
    "attestationPolicy": ATTESTATION_POLICIES,
    "policy": POLICIES,
    "node": NODES,
    "relationship": RELATIONSHIPS,
    "binding": BINDINGS,
}

#: The kinds that exist exactly once per domain. They cannot be created, listed, labeled or deleted.
SINGLETON_KINDS = (SUPPLY_POLICIES, ATTESTATION_POLICIES)

#: The kinds whose document is the whole spec, so that removing a field from the file removes it from the fleet.
POLICY_KINDS = (POLICIES, *SINGLETON_KINDS)


@dataclass(frozen=True)
class Declaration:
    """A resource declared in a file."""

    kind: Resource
    #: The resource, populated with only the fields that the file specifies.
    resource: Any
    #: The writable fields that the file replaces.
    field_mask: FieldMask
    location: Location

    def apply_to(self, current: Any) -> Any:
        """Returns a copy of `current` with the declared fields applied, or a new resource if `current` is None."""
        updated_resource = self.kind.message(name=self.resource.name)
        if current is not None:
            updated_resource.CopyFrom(current)
        self.field_mask.MergeMessage(
            self.resource, updated_resource, replace_message_field=True, replace_repeated_field=True
        )
        if self.kind is DOMAINS:
            complete_controller(updated_resource, self.resource)
        if self.kind is SUPPLY_POLICIES and current is not None:
            # Applying an outdated file must not remove published key rotation records, because offline nodes need the
            # full chain.
            published_rotations = current.spec.pin_rotations
            if set(updated_resource.spec.pin_rotations) < set(published_rotations):
                updated_resource.spec.pin_rotations[:] = published_rotations
        return updated_resource


def read_declarations(paths: Sequence[Path], *, prune: bool = False) -> tuple[str, list[Declaration]]:
    """Reads the resource files at or under `paths` as one set. Raises BadInput or FilesUnusable.

    Returns the declared owner (empty if there is none) and the resources in creation order. With `prune`, a
    blank file and a missing Git submodule are errors, because their resources would be deleted.
    """
    owners: dict[str, Location] = {}
    declarations: dict[str, Declaration] = {}
    for location, document in _read_resource_documents(paths, prune=prune):
        with prefix_errors(location):
            if set(document) == {"owner"}:
                owners[_parse_owner(document["owner"])] = location
                continue
            declaration = parse_declaration(document, location)
            first_declaration = declarations.setdefault(declaration.resource.name, declaration)
            if first_declaration is not declaration:
                raise BadInput(
                    f"{declaration.resource.name} is already declared in {first_declaration.location}",
                    "remove the duplicate declaration",
                )
    if len(owners) > 1:
        owner_list = ", ".join(f"{owner} ({source})" for owner, source in owners.items())
        raise BadInput(
            f"the files declare multiple owners: {owner_list}",
            "declare a single owner, or apply each owner's directory separately",
        )
    if not declarations:
        raise _build_no_resources_error(paths[0])
    return next(iter(owners), ""), _sort_by_dependency(declarations)


def _read_resource_documents(paths: Sequence[Path], *, prune: bool) -> Iterator[tuple[Location, dict[str, Any]]]:
    """Yields each document with its location. A file that is under several of the paths is read once."""
    has_documents: dict[Path, bool] = {}
    for path in paths:
        files = {file.resolve(): file for file in find_resource_files(path, require_submodules=prune)}
        for real_path, file in files.items():
            if real_path not in has_documents:
                name, text = read_text(str(file))
                documents = list(iter_documents(name, text, reject_plaintext_secret))
                # A generator that fails leaves a blank file, whereas a user comments resources out.
                if prune and not documents and "#" not in text:
                    raise BadInput(
                        f"{name} contains no resources, so --prune would delete those that it had",
                        "restore the file; if it is meant to be empty, delete it or add a comment to it",
                    )
                has_documents[real_path] = bool(documents)
                yield from documents
        # An empty path, such as a submodule that was not checked out, would make --prune delete its resources.
        if not any(has_documents[real_path] for real_path in files):
            raise _build_no_resources_error(path)


def _build_no_resources_error(path: Path) -> BadInput:
    name = "standard input" if str(path) == STDIN else path
    return BadInput(f"{name} contains no resources", "generate resource files with `souverixctl export DIR`")


def serialize_resource(kind: Resource, resource: Any) -> tuple[Path, dict[str, Any]]:
    """Returns a resource's file path, relative to the export directory, and its document. Raises ClientError."""
    if kind is DOMAINS:
        path = Path(resource.id, "domain")
    else:
        path = Path(resource.domain, resource.name.removeprefix(f"domains/{resource.domain}/"))
    if path.is_absolute() or ".." in path.parts:
        raise ClientError(f"the controller returned an invalid resource name: {resource.name}")
    if unknown_paths := kind.find_unknown(resource):
        raise kind.build_too_new_error("export", resource.name, unknown_paths)
    exported_resource = kind.message()
    exported_resource.CopyFrom(resource)
    if get_owner(exported_resource):
        del exported_resource.spec.labels[OWNER_LABEL]
    content = {
        # Protobuf maps are unordered, so sort the keys to keep exports stable.
        field: json.loads(json.dumps(value, sort_keys=True))
        for field, value in declared_fields(kind, exported_resource).items()
    }
    key = next(key for key, candidate in KINDS.items() if candidate is kind)
    return path.with_suffix(".yaml"), {key: {"name": resource.name} | content}


def get_owner(resource: Any) -> str:
    """Returns the value of a resource's owner label, or an empty string if the label is unset or `resource` is None."""
    labels: Mapping[str, str] = getattr(resource.spec, "labels", {}) if resource else {}
    return labels.get(OWNER_LABEL, "")


def declared_fields(kind: Resource, resource: Any) -> dict[str, Any]:
    """Returns the resource fields that belong in a file, omitting fields computed by controllers."""
    fields = kind.declared_fields(resource, _declarable_fields(kind))
    if kind is DOMAINS and resource.HasField("controller"):
        fields["controller"] = serialize_controller(resource)
    return fields


def _declarable_fields(kind: Resource) -> Sequence[str]:
    """Returns the top-level fields that a file can set. For nodes this includes `domain`, because the domain is not
    part of a node's name.
    """
    return ("domain", *kind.writable) if kind is NODES else kind.writable


def reject_plaintext_secret(text: str, field_path: tuple[str, ...]) -> str:
    """Always raises BadInput. It is the `Encrypt` function for resource files."""
    raise BadInput(
        f"{'.'.join(field_path)} is a plaintext secret, which must not be stored in a repository",
        "encrypt it with `souverixctl create secrets -f FILE`",
    )


def _parse_owner(name: Any) -> str:
    if not isinstance(name, str) or not name:
        raise BadInput("owner must be a non-empty string", "use a value such as `owner: network-team`")
    return name


def parse_declaration(document: Mapping[str, Any], location: Location) -> Declaration:
    """Parses a resource document in the format that `export` writes, ignoring output fields. Raises BadInput."""
    field, content = next(iter(document.items()), ("", None))
    kind = KINDS.get(field)
    if len(document) != 1 or kind is None or not isinstance(content, dict):
        raise BadField(
            next((key for key in document if key != field or kind is None), field),
            f"the document does not declare exactly one resource (top-level keys: {', '.join(document) or 'none'})",
            f"put a single resource under one of these keys: {', '.join(KINDS)}",
        )
    # This output field looks like settings, so ignoring it would hide that they are not applied.
    if kind is DOMAINS and "authority" in content:
        raise BadField(
            "domain.authority",
            "domain: authority cannot be applied",
            "remove the block; declare level, autonomy and sync under `controller`, and change the master-of-record "
            "with `souverixctl federation transfer-authority`",
        )
    resource = kind.message()
    try:
        parse_into(content, resource, field)
    except BadField as error:
        raise BadField(f"{field}.{error.path}", error.message, error.next_step) from error
    with prefix_errors(f"{field}.name"):
        resource.name = options.full_name(kind.names, resource.name, kind.list_command)
    paths = ["spec"] if kind in POLICY_KINDS else _iter_field_paths(content, kind.message.DESCRIPTOR)
    field_mask = FieldMask(paths=[path for path in paths if path.partition(".")[0] in _declarable_fields(kind)])
    if kind is DOMAINS:
        field_mask.paths.extend(iter_controller_paths(content, resource))
    if "domain" in field_mask.paths and not resource.domain:  # A node always has a domain, so this means the default.
        field_mask.paths.remove("domain")
    names_to_ids(resource)
    return Declaration(kind, resource, field_mask, location)


def _iter_field_paths(content: Mapping[str, Any], message: Any) -> Iterator[str]:
    """Yields the field paths that a document sets. Lists, maps and configurations are treated as single values."""
    for name, value in content.items():
        field = next(candidate for candidate in message.fields if name in (candidate.name, candidate.json_name))
        message_type = field.message_type
        has_fields = message_type is not None and message_type.file.package != "google.protobuf"
        if value and has_fields and not field.is_repeated:
            yield from (f"{field.name}.{path}" for path in _iter_field_paths(value, message_type))
        elif field.name != COMPUTED_FIELD:
            yield field.name


def _sort_by_dependency(declarations: Mapping[str, Declaration]) -> list[Declaration]:
    """Sorts declarations by kind, with parent domains before their children. Raises BadInput for a cycle."""
    parents = {
        name: [f"domains/{declaration.resource.spec.parent}"]
        for name, declaration in declarations.items()
        if declaration.kind is DOMAINS
    }
    try:
        domains = [name for name in TopologicalSorter(parents).static_order() if name in declarations]
    except CycleError as error:
        locations = {declarations[name].location: name for name in error.args[1]}
        cycle = ", ".join(f"{name} ({location})" for location, name in locations.items())
        raise BadInput(f"the domain hierarchy contains a cycle: {cycle}") from error
    kinds = list(KINDS.values())
    non_domains = [declaration for declaration in declarations.values() if declaration.kind is not DOMAINS]
    return [declarations[name] for name in domains] + sorted(
        non_domains, key=lambda declaration: kinds.index(declaration.kind)
    )
