"""Reads and writes a policy in the format of `souverixctl apply` and `export`, and maps errors to lines.

The text is untrusted. It is parsed only in memory, by a loader without tags that read files or the environment, and its
aliases are measured before they are expanded.
"""

import difflib
import operator
import re
from collections.abc import Sequence
from itertools import islice, takewhile
from typing import Any, NamedTuple

import yaml

from souverix.cli.commands.declarations import parse_declaration, reject_plaintext_secret, serialize_resource
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.documents import Location, encrypt_mapping
from souverix.cli.field_errors import field_errors
from souverix.cli.options import parse_resource_ids
from souverix.cli.output.json_yaml import write_yaml
from souverix.client import BadInput
from souverix.inputs.text import InputError
from souverix.inputs.yaml_dialect import compose_yaml, parse_yaml
from souverix.three_way_merge import Document
from souverix.v1.policy_pb2 import Policy

#: Maximum size of the text. It is four times that of a stored policy, to allow for indentation and comments.
MAX_TEXT_BYTES = 256 * 1024

#: Limits for the index of lines, which covers the document with its aliases expanded. The characters are those of
#: all values and their paths.
MAX_VALUES = 50_000
MAX_CHARACTERS = 4_000_000

#: Maximum number of problems that are reported at once.
MAX_PROBLEMS = 10

#: Matching lines takes at least quadratic time, so a diff shows a longer changed range as one replacement.
MAX_MATCHED_LINES = 2000

_CONTEXT_LINES = 3


class Problem(NamedTuple):
    """An error in a document."""

    #: The line number, from 1. It is 0 if no single line is the cause.
    line: int
    message: str


class InvalidDocument(Exception):
    """The text does not declare a valid policy."""

    def __init__(self, *problems: Problem) -> None:
        super().__init__(problems[0].message)
        self.problems = problems


def check_name_segments(*ids: str) -> None:
    """Raises `BadInput` if an ID would change the structure of a name. The controller checks all other rules."""
    for id_ in ids:
        if "/" in id_ or id_ in (".", ".."):
            raise BadInput(f"{id_!r} is not a valid ID")


def export_policy(policy: Policy) -> Document:
    """Returns the document that `souverixctl export` writes for a policy. Raises `BadInput` for a malformed name."""
    check_name_segments(*parse_resource_ids(POLICIES.names, policy.name))
    return serialize_resource(POLICIES, policy)[1]


def format_document(document: Document) -> str:
    """Formats a document as the content of a file."""
    return f"{write_yaml(document)}\n"


def diff_texts(old_text: str, new_text: str) -> list[str]:
    """Returns a unified diff, without its file headers and its first hunk header."""
    old, new = old_text.splitlines(), new_text.splitlines()
    start = _count_skippable_lines(old, new)
    old, new = old[start:], new[start:]
    if end := _count_skippable_lines(old[::-1], new[::-1]):
        old, new = old[:-end], new[:-end]
    if len(old) * len(new) > MAX_MATCHED_LINES**2:
        return [*(f"-{line}" for line in old), *(f"+{line}" for line in new)]
    return list(difflib.unified_diff(old, new, n=_CONTEXT_LINES, lineterm=""))[3:]


def _count_skippable_lines(old: Sequence[str], new: Sequence[str]) -> int:
    """Counts the equal leading lines that a diff does not need as context."""
    equal_count: int = sum(takewhile(bool, map(operator.eq, old, new, strict=False)))
    return max(0, equal_count - _CONTEXT_LINES)


class PolicySource:
    """A parsed policy, with the line of each field. Raises `InvalidDocument`."""

    def __init__(self, text: str) -> None:
        if len(text.encode(errors="replace")) > MAX_TEXT_BYTES:
            raise InvalidDocument(Problem(0, f"the document exceeds {MAX_TEXT_BYTES // 1024} KiB"))
        self._lines: dict[str, int] = {}
        self._value_count = self._character_count = 0
        try:
            for root in compose_yaml(text):
                self._index(root, "", root.start_mark.line + 1)
            self.policy = self._parse(text)
            #: The policy as `export` would write it.
            self.document = export_policy(self.policy)
        except InvalidDocument:
            raise
        except InputError as error:
            raise InvalidDocument(Problem(error.line, error.cause)) from error
        except BadInput as error:
            raise InvalidDocument(self._locate("; ".join(filter(None, (error.message, error.next_step))))) from error
        except Exception as error:
            # PyYAML and protobuf raise many exception types for input such as `!!bool maybe`. None of them may cost
            # the user their text.
            raise InvalidDocument(self._locate(f"cannot read the document: {error}")) from error

    def find_line(self, path: str) -> int:
        """Returns the line of a field, such as "policy.spec.tags[1]", or of its closest ancestor. Defaults to 0."""
        path = _normalize(path)
        while path and path not in self._lines:
            path = path[: max(path.rfind("."), path.rfind("["), 0)]
        return self._lines[path] if path else 0

    def _index(self, node: yaml.Node, path: str, line: int) -> None:
        self._value_count += 1
        self._character_count += len(path) + len(node.value)
        if self._value_count > MAX_VALUES or self._character_count > MAX_CHARACTERS:
            raise InvalidDocument(Problem(line, "the document expands to too many values"))
        self._lines.setdefault(path, line)
        if isinstance(node, yaml.SequenceNode):
            for index, item in enumerate(node.value):
                self._index(item, f"{path}[{index}]", item.start_mark.line + 1)
        elif isinstance(node, yaml.MappingNode):
            for key, value in node.value:
                key_line = key.start_mark.line + 1
                if not isinstance(key, yaml.ScalarNode):
                    raise InvalidDocument(Problem(key_line, "a key must be a string"))
                self._character_count += len(key.value)
                self._index(value, f"{path}.{_normalize(key.value)}".removeprefix("."), key_line)

    def _parse(self, text: str) -> Policy:
        documents = [document for document in parse_yaml(text) if document is not None]
        if len(documents) != 1:
            raise InvalidDocument(Problem(0, "the editor accepts exactly one document"))
        document = encrypt_mapping(documents[0], "the document", reject_plaintext_secret)
        if list(document) != ["policy"]:
            line = self.find_line(next((key for key in document if key != "policy"), ""))
            raise InvalidDocument(Problem(line, "the only top-level key must be policy"))
        descriptor: Any = Policy.DESCRIPTOR
        errors = islice(field_errors(document["policy"], descriptor, "policy"), MAX_PROBLEMS)
        if problems := [self._locate(error.message) for error in errors]:
            raise InvalidDocument(*problems)
        policy: Policy = parse_declaration(document, Location("the document", text, 1)).apply_to(None)
        return policy

    def _locate(self, message: str) -> Problem:
        """Assigns a message to the line of the first field path in it."""
        path = re.search(r"\bpolicy\b[^\s;:]{0,1000}", message)
        printable = message.encode(errors="backslashreplace").decode()
        return Problem(self.find_line(path[0]) if path else 0, printable)


def _normalize(path: str) -> str:
    """Makes both spellings of a field equal, such as `soak_time` and `soakTime`."""
    return path.replace("_", "").lower()
