"""Reads configurations, specs and resources from files, from standard input and from KEY=VALUE options."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from google.protobuf.json_format import ParseDict
from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct

from souverix.cli.field_errors import PARSE_ERRORS, field_errors
from souverix.cli.output.document_values import Secret
from souverix.cli.output.json_yaml import read_document_text, read_documents_text, read_flag_value
from souverix.client.errors import BadInput
from souverix.trust.bounded_files import read_bounded

# Controllers refuse events above 1 MiB, so a larger file cannot be a valid document.
MAX_INPUT_BYTES = 4 * 1024 * 1024

Resource = TypeVar("Resource", bound=Message)


#: Encrypts the value of the field with these names. Raises BadInput.
Encrypt = Callable[[str, tuple[str, ...]], str]


def refuse_secret(text: str, names: tuple[str, ...]) -> str:
    """The `Encrypt` for documents that are neither for one node nor for one domain. Always raises BadInput."""
    raise BadInput(
        f"{'.'.join(names)} is secret, and it is not known here for which node or domain to encrypt it",
        "use `souverixctl set desired-state NODE` or `souverixctl set policy DOMAIN/ID`, with --secret NAME:KEY=FILE",
    )


def names_in_configuration(names: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the names of a resource's field from its configuration on. Raises BadInput if it is in none."""
    for at, name in enumerate(names[:-1]):
        if name in ("configuration", "document") and names[at - 1 : at] != ("components",):
            return names[at + 1 :]
    raise BadInput(
        f"{'.'.join(names)} is secret, but is in no configuration", "remove !secret there"
    )


def split_assignment(text: str) -> tuple[str, str]:
    """Splits KEY=VALUE. Raises BadInput."""
    key, equals, value = text.partition("=")
    if not equals or not key.strip():
        raise BadInput(f"{text!r} is not KEY=VALUE", "write it like stir.mode=enforce")
    return key.strip(), value


def read_configuration(path: str, encrypt: Encrypt = refuse_secret) -> Struct:
    """Returns the configuration in a file, with its secret values encrypted. Raises `BadInput` and `FilesUnusable`."""
    struct = Struct()
    parse_into(read_document(path, encrypt), struct, path)
    return struct


def edit_configuration(
    struct: Struct,
    assignments: Sequence[str],
    secrets: Sequence[tuple[str, str]] = (),
    encrypt: Encrypt = refuse_secret,
    unset_keys: Sequence[str] = (),
) -> None:
    """Removes `unset_keys`, then sets the KEY=VALUE `assignments` and the encrypted `secrets`. Raises `BadInput`."""
    for key in unset_keys:
        _unset(struct, key.split("."))
    values: list[tuple[str, Any]] = []
    for assignment in assignments:
        key, text = split_assignment(assignment)
        values.append((key, read_flag_value(text, f"the value of {key}")))
    values += [(key, encrypt(text, tuple(key.split(".")))) for key, text in secrets]
    for key, value in values:
        parent_struct = struct
        *parents, last = key.split(".")
        for parent in parents:
            if (
                parent in parent_struct
                and parent_struct.fields[parent].WhichOneof("kind") != "struct_value"
            ):
                raise BadInput(f"{key}: {parent} is a single value and has no fields")
            parent_struct = parent_struct.get_or_create_struct(parent)
        parse_into({last: value}, parent_struct, f"the value of {key}", merge=True)


def _unset(document: Struct, names: Sequence[str]) -> None:
    """Takes a field out of a document, with the objects that this leaves empty. A field that is absent is no error."""
    first, *rest = names
    if first not in document.fields:
        return
    if rest:
        inner = document.fields[first].struct_value
        if not inner.fields:
            return
        _unset(inner, rest)
        if inner.fields:
            return
    del document.fields[first]


def read_document(path: str, encrypt: Encrypt = refuse_secret) -> dict[str, Any]:
    """Returns the mapping in a YAML or JSON file; `-` is standard input. Its secret values are encrypted.

    Raises BadInput and FilesUnusable.
    """
    where, text = read_text(path)
    return _mapping(read_document_text(text, where), where, encrypt)


def read_documents(path: str, encrypt: Encrypt) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each mapping in a file with several documents, and its place for messages. Empty documents are left out.

    Raises BadInput and FilesUnusable.
    """
    file, text = read_text(path)
    for number, document in enumerate(read_documents_text(text, file), 1):
        if document is not None:
            where = f"{file}, document {number}"
            with placed(where):
                mapping = _mapping(document, "it", encrypt)
            yield where, mapping


@contextmanager
def placed(where: str) -> Iterator[None]:
    """Prefixes errors in the block with `where`, a location in a file. Raises BadInput."""
    try:
        yield
    except BadInput as error:
        raise BadInput(f"{where}: {error.message}", error.next_step) from error


def _mapping(document: Any, where: str, encrypt: Encrypt) -> dict[str, Any]:
    """Returns a document without clear secrets. Raises BadInput if it is no mapping."""
    document = _without_secrets(document, encrypt, ())
    if not isinstance(document, dict):
        raise BadInput(
            f"{where} is not a mapping", "write one document with fields as `name: value`"
        )
    return document


def read_text(path: str) -> tuple[str, str]:
    """Returns the name of a file for people, and its content; `-` is standard input.

    Raises BadInput and FilesUnusable.
    """
    where = "standard input" if path == "-" else path
    data = (
        sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
        if path == "-"
        else read_bounded(Path(path), MAX_INPUT_BYTES)
    )
    if len(data) > MAX_INPUT_BYTES:
        raise BadInput(f"{where} is larger than {MAX_INPUT_BYTES} bytes")
    try:
        return where, data.decode("utf-8")
    except UnicodeDecodeError as error:
        raise BadInput(
            f"{where} is not UTF-8 text: {error.reason} at byte {error.start}"
        ) from error


def read_secret(assignment: str) -> tuple[str, str]:
    """Returns the key and the secret of KEY=FILE. Raises BadInput and FilesUnusable.

    The secret is the content of the file without the line break at its end, which editors add.
    """
    key, path = split_assignment(assignment)
    where, text = read_text(path)
    secret = text.removesuffix("\n").removesuffix("\r")
    if not secret:
        raise BadInput(f"{where} is empty, so there is no secret", "write the secret into it")
    return key, secret


def _without_secrets(value: Any, encrypt: Encrypt, names: tuple[str, ...]) -> Any:
    """Encrypts the values that are marked as secret."""
    if isinstance(value, Secret):
        return encrypt(value.text, names)
    if isinstance(value, dict):
        return {
            name: _without_secrets(each, encrypt, (*names, name)) for name, each in value.items()
        }
    if isinstance(value, list):
        return [_without_secrets(each, encrypt, names) for each in value]
    return value


def read_resource(
    path: str, noun: str, kind: type[Resource], encrypt: Encrypt = refuse_secret
) -> Resource:
    """Returns a resource from a file with only its spec, with the resource, or with the output of `get -o yaml`.

    Raises BadInput and FilesUnusable.
    """
    document = read_document(path, lambda text, names: encrypt(text, names_in_configuration(names)))
    if set(document) == {noun} and isinstance(document[noun], dict):
        document = document[noun]
    resource: Any = kind()
    parse_into(document, resource if "spec" in document else resource.spec, path)
    resource.spec.SetInParent()
    result: Resource = resource
    return result


def parse_into(document: Any, message: Message, where: str, *, merge: bool = False) -> None:
    """Fills a message from its JSON form. Raises BadInput, which names the field."""
    try:
        if merge and isinstance(message, Struct):
            message.update(document)
        else:
            ParseDict(document, message)
    except PARSE_ERRORS as error:
        descriptor: Any = message.DESCRIPTOR
        problem = next(field_errors(document, descriptor), str(error))
        raise BadInput(f"{where}: {problem}", "correct the input") from error
