"""Reads configurations, specs and resources from files, from standard input and from KEY=VALUE options."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct

from souverix.cli.field_errors import PARSE_ERRORS, FieldError, field_errors, iter_empty_sequences
from souverix.client.errors import BadInput
from souverix.inputs.document_values import Secret
from souverix.inputs.documents import parse_documents
from souverix.inputs.secrets import decode_secret
from souverix.inputs.text import MAX_INPUT_BYTES, InputError, check_size, decode_text
from souverix.protojson import parse_message
from souverix.selections import iter_blank_keys
from souverix.trust.bounded_files import read_bounded

# Imported lazily: most commands read no YAML.
lazy from souverix.inputs.yaml_dialect import find_field_line

#: The file name that stands for standard input.
STDIN = "-"

#: A function that encrypts a secret, given its plaintext and field path. Raises BadInput.
Encrypt = Callable[[str, tuple[str, ...]], str]


class BadField(BadInput):
    """A field of a document is invalid. `path` is spelled as in the document, such as "spec.tags[1]"."""

    def __init__(self, path: str, message: str, next_step: str = "") -> None:
        super().__init__(message, next_step)
        self.path = path


@dataclass(frozen=True)
class Location:
    """Identifies a document in a multi-document file, for error messages."""

    file: str
    #: The content of the whole file.
    text: str
    document_number: int

    def __str__(self) -> str:
        return f"{self.file}, document {self.document_number}"

    def describe_field(self, path: str) -> str:
        """Returns the location with the line of a field, as in "fleet.yaml:12, document 2"."""
        line = find_field_line(self.text, self.document_number, path)
        return f"{self.file}:{line}, document {self.document_number}" if line else str(self)


def reject_secret(text: str, field_path: tuple[str, ...]) -> str:
    """Always raises BadInput. Used as the `Encrypt` function when there is no single node or domain to encrypt for."""
    raise BadInput(
        f"cannot encrypt secret {'.'.join(field_path)}: this command has no single target node or domain",
        "use `souverixctl set desired-state NODE` or `souverixctl set policy DOMAIN/ID`, with --secret NAME:KEY=FILE",
    )


def path_within_configuration(field_path: tuple[str, ...]) -> tuple[str, ...]:
    """Converts a resource field path to a path relative to the enclosing configuration.

    Raises BadInput if the field is not inside a configuration.
    """
    for index, name in enumerate(field_path[:-1]):
        if name in ("configuration", "document") and field_path[index - 1 : index] != ("components",):
            return field_path[index + 1 :]
    raise BadInput(
        f"{'.'.join(field_path)} is marked as secret, but only configuration values can be secret",
        "remove the !secret tag from this field",
    )


def split_assignment(text: str) -> tuple[str, str]:
    """Splits KEY=VALUE. Raises BadInput."""
    key, equals, value = text.partition("=")
    if not equals or not key.strip():
        raise BadInput(f"invalid value {text!r}: expected KEY=VALUE", "use a value such as stir.mode=enforce")
    return key.strip(), value


def collect_assignments(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Returns the (key, value) pairs of a repeated option as a mapping. Raises `BadInput` if a key has two values."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values and repr(values[key]) != repr(value):  # In Python, 1 == True.
            raise BadInput(f"{key} is specified more than once", "remove the duplicate")
        values[key] = value
    return values


def read_configuration(path: str, encrypt: Encrypt = reject_secret) -> Struct:
    """Reads a configuration file and encrypts its secret values. Raises `BadInput` and `FilesUnusable`."""
    struct = Struct()
    parse_into(read_document(path, encrypt), struct, path)
    return struct


def read_document(path: str, encrypt: Encrypt = reject_secret) -> dict[str, Any]:
    """Reads a mapping from a YAML or JSON file (`-` for stdin) and encrypts its secret values.

    Raises BadInput and FilesUnusable.
    """
    file, text = read_text(path)
    with prefix_errors(file):
        documents = [document for document in parse_documents(text, Path(file)) if document is not None]
    if len(documents) > 1:
        raise BadInput(f"{file} contains {len(documents)} documents", "provide a file with a single document")
    return encrypt_mapping(documents[0] if documents else None, file, encrypt)


def iter_documents(file: str, text: str, encrypt: Encrypt) -> Iterator[tuple[Location, dict[str, Any]]]:
    """Yields (location, mapping) for each non-empty document in the result of `read_text`. Raises BadInput."""
    with prefix_errors(file):
        documents = parse_documents(text, Path(file))
    for document_number, document in enumerate(documents, 1):
        if document is not None:
            location = Location(file, text, document_number)
            with prefix_errors(location):
                mapping = encrypt_mapping(document, "the document", encrypt)
            yield location, mapping


@contextmanager
def prefix_errors(location: Location | str) -> Iterator[None]:
    """Prefixes the message of any BadInput raised in the block with `location`, and with the line of a `BadField`.

    An `InputError` also becomes a BadInput.
    """
    try:
        yield
    except InputError as error:
        raise BadInput(f"{location}: {error}") from error
    except BadInput as error:
        if isinstance(error, BadField) and isinstance(location, Location):
            location = location.describe_field(error.path)
        raise BadInput(f"{location}: {error.message}", error.next_step) from error


def encrypt_mapping(document: Any, location: str, encrypt: Encrypt) -> dict[str, Any]:
    """Returns a document with its secrets encrypted. Raises BadInput if it is not a mapping."""
    document = _encrypt_secrets(document, encrypt, ())
    if not isinstance(document, dict):
        raise BadInput(f"{location} is not a mapping", "provide a document with `name: value` fields")
    return document


def read_bytes(path: str) -> tuple[str, bytes]:
    """Returns the display name and content of a file (`-` for stdin). Raises BadInput and FilesUnusable."""
    if path != STDIN:
        return path, read_bounded(Path(path), MAX_INPUT_BYTES)
    display_name, data = "standard input", sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
    with prefix_errors(display_name):
        check_size(data)
    return display_name, data


def read_text(path: str) -> tuple[str, str]:
    """Returns the display name and text of a file (`-` for stdin). Raises BadInput and FilesUnusable."""
    display_name, data = read_bytes(path)
    with prefix_errors(display_name):
        return display_name, decode_text(data)


def read_secret(assignment: str) -> tuple[str, str]:
    """Parses KEY=FILE and returns the key and the file's content. Raises BadInput and FilesUnusable.

    One trailing newline is removed, because editors usually add one.
    """
    key, path = split_assignment(assignment)
    display_name, data = read_bytes(path)
    with prefix_errors(display_name):
        secret = decode_secret(data)
    if not secret:
        raise BadInput(f"failed to read the secret: {display_name} is empty", "provide a non-empty secret")
    return key, secret


def _encrypt_secrets(value: Any, encrypt: Encrypt, field_path: tuple[str, ...]) -> Any:
    """Encrypts the values that are marked as secret."""
    if isinstance(value, Secret):
        return encrypt(value.text, field_path)
    if isinstance(value, dict):
        return {name: _encrypt_secrets(child, encrypt, (*field_path, name)) for name, child in value.items()}
    if isinstance(value, list):
        return [_encrypt_secrets(item, encrypt, field_path) for item in value]
    return value


def read_resource[Resource: Message](
    path: str, noun: str, kind: type[Resource], encrypt: Encrypt = reject_secret
) -> Resource:
    """Reads a resource from a file. Raises BadInput and FilesUnusable.

    Args:
        path: A file that contains the resource, only its spec, or the output of `get -o yaml`.
        noun: The top-level key that wraps the resource in `get -o yaml` output.
        kind: The resource's message type.
        encrypt: Encrypts values that are tagged !secret.
    """
    return read_resource_and_fields(path, noun, kind, encrypt)[0]


def read_resource_and_fields[Resource: Message](
    path: str, noun: str, kind: type[Resource], encrypt: Encrypt
) -> tuple[Resource, set[str]]:
    """Like `read_resource`, but also returns the names of the spec fields that the file has, even as null or false."""
    document = read_document(path, lambda text, names: encrypt(text, path_within_configuration(names)))
    if set(document) == {noun} and isinstance(document[noun], dict):
        document = document[noun]
    resource: Any = kind()
    parse_into(document, resource if "spec" in document else resource.spec, path)
    resource.spec.SetInParent()
    names = document.get("spec", document) or ()
    fields = resource.spec.DESCRIPTOR.fields
    return resource, {field.name for field in fields if field.name in names or field.json_name in names}


def parse_into(document: Any, message: Message, location: str, *, merge: bool = False) -> None:
    """Populates a message from its JSON representation. Raises `BadField` with the path of an invalid field.

    Args:
        document: The decoded JSON or YAML value.
        message: The message to populate.
        location: The document's origin, used as a prefix in errors.
        merge: Whether to keep the existing fields of a `Struct` message.
    """
    descriptor: Any = message.DESCRIPTOR
    try:
        if merge and isinstance(message, Struct):
            message.update(document)
        else:
            parse_message(document, message)
    except PARSE_ERRORS as error:
        problem = next(field_errors(document, descriptor), FieldError("", str(error)))
        raise BadField(problem.path, f"{location}: {problem.message}") from error
    for path in iter_empty_sequences(document, descriptor):
        raise BadField(path, f"{location}: {path} must be a mapping", "write {} for an empty one")
    for path in iter_blank_keys(document, descriptor):
        raise BadField(path, f"{location}: {path} is blank", "specify a value, or remove the field")
