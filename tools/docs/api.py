"""Generates the API reference from the comments and options in `proto/souverix/`.

There is one page for each .proto file: its service first, then messages and enums in the order of the file.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc_tools
from google.api import field_behavior_pb2
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    MethodDescriptorProto,
    MethodOptions,
    ServiceDescriptorProto,
)

from souverix.v1 import options_pb2
from tools.docs.markdown import cell, escape
from tools.docs.sources import ROOT

PROTO = ROOT / "proto"

COMPILE_LIMIT_S = 120.0
"""Maximum time to compile the .proto files. It normally takes a second."""

# Field numbers of descriptor.proto, of which the paths of comments are made.
FILE_MESSAGE, FILE_ENUM, FILE_SERVICE = 4, 5, 6
MESSAGE_FIELD, MESSAGE_NESTED, MESSAGE_ENUM = 2, 3, 4
ENUM_VALUE = 2
SERVICE_METHOD = 2

#: Where the caller needs the role, if this does not follow from the request.
SCOPES = {
    options_pb2.SCOPE_UNSPECIFIED: "",
    options_pb2.SCOPE_ANY: " in any domain",
    options_pb2.SCOPE_PARENT: " in the parent domain",
    options_pb2.SCOPE_BOTH: " in both domains",
    options_pb2.SCOPE_INHERITED: " in the domain or a descendant",
    options_pb2.SCOPE_PARTIAL: " in at least one of the resource's domains",
}

BEHAVIORS = {field_behavior_pb2.REQUIRED: "Required.", field_behavior_pb2.OUTPUT_ONLY: "Output only."}

_SCALARS = {
    number: name.removeprefix("TYPE_").lower()
    for name, number in FieldDescriptorProto.Type.items()
    if name not in ("TYPE_MESSAGE", "TYPE_ENUM", "TYPE_GROUP")
}

Path_ = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Contract:
    """All .proto files, and an index of their types."""

    files: Sequence[FileDescriptorProto]
    #: The file of each type, by its full name with leading dot. Types of other projects are not in it.
    file_of: Mapping[str, FileDescriptorProto]


class Comments:
    """The comments of one file, by the path of the commented element."""

    def __init__(self, file: FileDescriptorProto) -> None:
        self._texts = {
            tuple(location.path): escape(" ".join(location.leading_comments.split()))
            for location in file.source_code_info.location
        }

    def __getitem__(self, path: Path_) -> str:
        return self._texts.get(path, "")


def compile_contract() -> Contract:
    """Compiles all .proto files, with their comments. Raises `CalledProcessError` if one does not compile."""
    sources = sorted(str(path.relative_to(PROTO)) for path in (PROTO / "souverix").rglob("*.proto"))
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory) / "contract.binpb"
        command = [
            sys.executable,
            "-m",
            "grpc_tools.protoc",
            f"--proto_path={PROTO}",
            f"--proto_path={Path(grpc_tools.__file__).parent / '_proto'}",
            "--include_source_info",
            f"--descriptor_set_out={target}",
            *sources,
        ]
        # Without the working directory on the path, a package of ours never shadows the compiler's.
        environment = {**os.environ, "PYTHONSAFEPATH": "1"}
        subprocess.run(command, check=True, timeout=COMPILE_LIMIT_S, env=environment)
        files = FileDescriptorSet.FromString(target.read_bytes()).file
    file_of = {
        f".{file.package}.{name}": file for file in files for name in _type_names(file.message_type, file.enum_type)
    }
    return Contract(list(files), file_of)


def _type_names(
    messages: Sequence[DescriptorProto], enums: Sequence[EnumDescriptorProto], within: str = ""
) -> Iterator[str]:
    for enum in enums:
        yield within + enum.name
    for message in messages:
        yield within + message.name
        yield from _type_names(message.nested_type, message.enum_type, f"{within}{message.name}.")


def pages(contract: Contract) -> dict[str, str]:
    """Returns all pages: file name -> text."""
    result = {_page_of(file): "\n".join(_file_page(contract, file)) for file in contract.files}
    return {"README.md": _index(contract), **result}


def _page_of(file: FileDescriptorProto) -> str:
    """Returns the page of a file, such as "node.md" or "agent.join.md"."""
    words = [word for word in file.name.removesuffix(".proto").split("/") if word != "v1"]
    return f"{'.'.join(words[1:])}.md"


def _index(contract: Contract) -> str:
    lines = [
        "# API reference",
        "",
        "Souverix has a gRPC API. Each page documents the service, messages and enums of one .proto file.",
        "See the [API guide](../../use/api.md) for an introduction and examples.",
        "",
        "The *Caller* column shows the minimum RBAC role that a method requires. The role must apply to the",
        ("request's domain, unless stated otherwise. Some methods can be called only by controllers, nodes, relays,"),
        "or newcomers (machines that do not have a certificate yet).",
        "",
        "| Package | Page | Service |",
        "|---|---|---|",
    ]
    for file in sorted(contract.files, key=lambda file: (len(file.package), file.name)):
        page = _page_of(file)
        services = ", ".join(f"[{s.name}]({page}#{s.name.lower()})" for s in file.service)
        lines.append(f"| `{file.package}` | [{page.removesuffix('.md')}]({page}) | {services} |")
    return "\n".join([*lines, ""])


def _file_page(contract: Contract, file: FileDescriptorProto) -> Iterator[str]:
    comments = Comments(file)
    yield f"# {file.name}"
    yield ""
    yield "[API reference index](README.md)"
    for at, service in enumerate(file.service):
        yield from _service(contract, file, service, comments, (FILE_SERVICE, at))
    for at, message in enumerate(file.message_type):
        yield from _message(contract, file, message, comments, (FILE_MESSAGE, at), "")
    for at, enum in enumerate(file.enum_type):
        yield from _enum(enum, comments, (FILE_ENUM, at), "")
    yield ""


def _service(
    contract: Contract, file: FileDescriptorProto, service: ServiceDescriptorProto, comments: Comments, path: Path_
) -> Iterator[str]:
    yield from ["", f"## {service.name}", "", comments[path], ""]
    yield from ["| Method | Caller | Request | Response | Description |", "|---|---|---|---|---|"]
    for at, method in enumerate(service.method):
        takes = _link(contract, file, method.input_type)
        gives = _link(contract, file, method.output_type)
        streams = ("stream of " * method.client_streaming, "stream of " * method.server_streaming)
        about = cell(comments[(*path, SERVICE_METHOD, at)])
        if method.options.idempotency_level == MethodOptions.NO_SIDE_EFFECTS:
            about = f"**No side effects.** {about}"
        caller = _caller_of(method)
        yield f"| `{method.name}` | {caller} | {streams[0]}{takes} | {streams[1]}{gives} | {about} |"


def _caller_of(method: MethodDescriptorProto) -> str:
    """Returns who may call a method, from its options: the least role and where it is needed, or kinds of machines."""
    options: Any = method.options.Extensions
    callers = [options_pb2.Caller.Name(caller) for caller in options[options_pb2.callers]]
    if callers:
        return ", ".join(name.removeprefix("CALLER_").lower() for name in callers)
    role = options_pb2.Role.Name(options[options_pb2.role]).removeprefix("ROLE_").lower()
    return role.replace("_", "-") + SCOPES[options[options_pb2.scope]]


def _message(
    contract: Contract,
    file: FileDescriptorProto,
    message: DescriptorProto,
    comments: Comments,
    path: Path_,
    within: str,
) -> Iterator[str]:
    name = within + message.name
    yield from ["", f"### {name}", "", comments[path]]
    entries = {n.name: n for n in message.nested_type if n.options.map_entry}
    if message.field:
        yield from ["", "| Field | Type | Description |", "|---|---|---|"]
    for at, field in enumerate(message.field):
        kind = _type(contract, file, field, entries)
        about = cell(comments[(*path, MESSAGE_FIELD, at)])
        options: Any = field.options.Extensions
        for behavior in options[field_behavior_pb2.field_behavior]:
            label = BEHAVIORS[behavior]
            about = f"**{label}** {about.replace(label, '').strip()}"
        if field.HasField("oneof_index") and not field.proto3_optional:
            about = f"Part of oneof `{message.oneof_decl[field.oneof_index].name}`. {about}"
        yield f"| `{field.name}` = {field.number} | {kind} | {about} |"
    for at, nested in enumerate(message.nested_type):
        if nested.name not in entries:
            inner = (*path, MESSAGE_NESTED, at)
            yield from _message(contract, file, nested, comments, inner, f"{name}.")
    for at, enum in enumerate(message.enum_type):
        yield from _enum(enum, comments, (*path, MESSAGE_ENUM, at), f"{name}.")


def _enum(enum: EnumDescriptorProto, comments: Comments, path: Path_, within: str) -> Iterator[str]:
    yield from ["", f"### {within}{enum.name}", "", comments[path], ""]
    yield from ["| Value | Description |", "|---|---|"]
    for at, value in enumerate(enum.value):
        about = cell(comments[(*path, ENUM_VALUE, at)])
        yield f"| `{value.name}` = {value.number} | {about} |"


def _type(
    contract: Contract, file: FileDescriptorProto, field: FieldDescriptorProto, entries: Mapping[str, DescriptorProto]
) -> str:
    entry = entries.get(field.type_name.rpartition(".")[2])
    if entry is not None:
        key, value = (_type(contract, file, part, {}) for part in entry.field)
        return f"map of {key} to {value}"
    named = field.type_name
    kind = _link(contract, file, named) if named else f"`{_SCALARS[field.type]}`"
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return f"repeated {kind}"
    return f"optional {kind}" if field.proto3_optional else kind


def _link(contract: Contract, file: FileDescriptorProto, type_name: str) -> str:
    held_by = contract.file_of.get(type_name)
    if held_by is None:
        return f"`{type_name[1:]}`"
    name = type_name.removeprefix(f".{held_by.package}.")
    page = "" if held_by is file else _page_of(held_by)
    return f"[{name}]({page}#{name.lower().replace('.', '')})"
