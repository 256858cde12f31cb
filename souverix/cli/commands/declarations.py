"""Reads and writes resources in the files of a directory (docs/how-to/manage-the-fleet-as-files.md)."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any

from google.protobuf.field_mask_pb2 import FieldMask

from souverix.cli import options
from souverix.cli.commands.federation.domains import DOMAINS
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import OWNER_LABEL, POLICIES
from souverix.cli.commands.fleet.relationships import RELATIONSHIPS
from souverix.cli.commands.supply.artifacts import ARTIFACTS
from souverix.cli.commands.supply.artifacts import POLICIES as SUPPLY_POLICIES
from souverix.cli.commands.trust.access import BINDINGS
from souverix.cli.commands.trust.attestation import POLICIES as ATTESTATION_POLICIES
from souverix.cli.documents import parse_into, placed, read_documents
from souverix.cli.resources import COMPUTED, Resource
from souverix.client.errors import BadInput, ClientError

#: The kinds of resources in files, by the top-level key of their documents, in dependency order. Role bindings are
#: last, because they can remove the caller's own role.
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

#: The kinds that every domain has exactly once. They cannot be created, listed, labeled or deleted.
SINGLETONS = (SUPPLY_POLICIES, ATTESTATION_POLICIES)

#: The kinds whose document is the whole spec, so that removing a field from the file removes it from the fleet.
POLICY_KINDS = (POLICIES, *SINGLETONS)

#: The suffixes of the files that are read.
FILE_SUFFIXES = (".yaml", ".yml", ".json")


@dataclass(frozen=True)
class Declaration:
    """One resource in a file."""

    kind: Resource
    #: The resource, with the fields that the file mentions.
    resource: Any
    #: The writable fields that the file replaces.
    mentioned: FieldMask
    #: File and document, for messages.
    where: str

    def applied_to(self, current: Any) -> Any:
        """Returns a copy of `current`, or a new resource if it is None, with the fields that the file mentions."""
        changed = self.kind.message(name=self.resource.name)
        if current is not None:
            changed.CopyFrom(current)
        self.mentioned.MergeMessage(
            self.resource, changed, replace_message_field=True, replace_repeated_field=True
        )
        if self.kind is SUPPLY_POLICIES and current is not None:
            # An older file must not drop published successions, because offline nodes need all of them.
            published = current.spec.pin_successions
            if set(changed.spec.pin_successions) < set(published):
                changed.spec.pin_successions[:] = published
        return changed


def read_declarations(path: Path) -> tuple[str, list[Declaration]]:
    """Reads the files below a path. Raises BadInput and FilesUnusable.

    Returns the owner that they name (empty if none), and the resources in the order in which they can be created.
    """
    if not path.exists():
        raise BadInput(f"{path} does not exist", "write it with: souverixctl export DIR")
    owners: dict[str, str] = {}
    declarations: dict[str, Declaration] = {}
    for file in files_below(path):
        for where, document in read_documents(str(file), _refuse_secret):
            with placed(where):
                if set(document) == {"owner"}:
                    owners[_owner(document["owner"])] = where
                    continue
                declared = declaration_in(document, where)
                other = declarations.setdefault(declared.resource.name, declared)
                if other is not declared:
                    raise BadInput(
                        f"{declared.resource.name} is also in {other.where}", "remove one of them"
                    )
    if len(owners) > 1:
        raise BadInput(
            f"the files name several owners: {', '.join(f'{o} ({w})' for o, w in owners.items())}",
            "name one owner, or apply the directories of each owner separately",
        )
    if not declarations:
        raise BadInput(f"{path} contains no resources", "write some with: souverixctl export DIR")
    return next(iter(owners), ""), _in_order(declarations)


def file_of(kind: Resource, resource: Any) -> tuple[Path, dict[str, Any]]:
    """Returns the file of a resource below the directory of an export, and its document. Raises ClientError."""
    if kind is DOMAINS:
        path = Path(resource.id, "domain")
    else:
        path = Path(resource.domain, resource.name.removeprefix(f"domains/{resource.domain}/"))
    if path.is_absolute() or ".." in path.parts:
        raise ClientError(f"the controller sent a name that is not valid: {resource.name}")
    unowned = kind.message()
    unowned.CopyFrom(resource)
    if owner_of(unowned):
        del unowned.spec.labels[OWNER_LABEL]
    content = {
        # Maps have no order of their own.
        part: json.loads(json.dumps(value, sort_keys=True))
        for part, value in declared_fields(kind, unowned).items()
    }
    key = next(key for key, each in KINDS.items() if each is kind)
    return path.with_suffix(".yaml"), {key: {"name": resource.name} | content}


def owner_of(resource: Any) -> str:
    """Returns the owner of the files that declare a resource, or an empty string. `resource` may be None."""
    labels: Mapping[str, str] = getattr(resource.spec, "labels", {}) if resource else {}
    return labels.get(OWNER_LABEL, "")


def declared_fields(kind: Resource, resource: Any) -> dict[str, Any]:
    """Returns the fields of a resource that files contain, without those that controllers compute."""
    return kind.declared_fields(resource, _parts(kind))


def _parts(kind: Resource) -> Sequence[str]:
    """Returns the fields that files contain beside the name. The name of a node does not contain its domain."""
    return ("domain", *kind.writable) if kind is NODES else kind.writable


def files_below(path: Path) -> Iterator[Path]:
    """Yields the files to read, in a stable order. Hidden directories, such as .github, are left out."""
    if path.is_file():
        yield path
    for file in sorted(path.rglob("*")):
        hidden = any(part.startswith(".") for part in file.relative_to(path).parts)
        if file.suffix in FILE_SUFFIXES and not hidden:
            yield file


def _refuse_secret(text: str, names: tuple[str, ...]) -> str:
    raise BadInput(
        f"{'.'.join(names)} is a secret in clear text, which does not belong into a repository",
        "encrypt it with `souverixctl create secrets -f FILE`",
    )


def _owner(name: Any) -> str:
    if not isinstance(name, str) or not name:
        raise BadInput("owner is no name", "write it like `owner: network-team`")
    return name


def declaration_in(document: Mapping[str, Any], where: str) -> Declaration:
    """Reads a resource in the form of `get … -o yaml`. Raises BadInput."""
    field, content = next(iter(document.items()), ("", None))
    kind = KINDS.get(field)
    if len(document) != 1 or kind is None or not isinstance(content, dict):
        raise BadInput(
            f"the document has the fields {', '.join(document) or 'none'}",
            f"write one resource below one of these fields: {', '.join(KINDS)}",
        )
    resource = kind.message()
    parse_into(content, resource, field)
    with placed(f"{field}.name"):
        resource.name = options.full_name(kind.names, resource.name, kind.listed_by)
    paths = ["spec"] if kind in POLICY_KINDS else _mentioned(content, kind.message.DESCRIPTOR)
    mentioned = FieldMask(paths=[p for p in paths if p.partition(".")[0] in _parts(kind)])
    return Declaration(kind, resource, mentioned, where)


def _mentioned(content: Mapping[str, Any], message: Any) -> Iterator[str]:
    """Yields the paths of the fields that a document mentions. A list, a map or a configuration is one value."""
    for name, value in content.items():
        field = next(each for each in message.fields if name in (each.name, each.json_name))
        message_type = field.message_type
        has_fields = message_type is not None and message_type.file.package != "google.protobuf"
        if value and has_fields and not field.is_repeated:
            yield from (f"{field.name}.{path}" for path in _mentioned(value, message_type))
        elif field.name != COMPUTED:
            yield field.name


def _in_order(declarations: Mapping[str, Declaration]) -> list[Declaration]:
    """Returns the resources in the order of their kinds, and domains below their parents. Raises BadInput."""
    parents = {
        name: [f"domains/{declared.resource.spec.parent}"]
        for name, declared in declarations.items()
        if declared.kind is DOMAINS
    }
    try:
        domains = [
            name for name in TopologicalSorter(parents).static_order() if name in declarations
        ]
    except CycleError as error:
        locations = {declarations[name].where: name for name in error.args[1]}
        text = ", ".join(f"{name} ({where})" for where, name in locations.items())
        raise BadInput(f"domains are below each other: {text}") from error
    kinds = list(KINDS.values())
    others = [each for each in declarations.values() if each.kind is not DOMAINS]
    return [declarations[name] for name in domains] + sorted(
        others, key=lambda d: kinds.index(d.kind)
    )
