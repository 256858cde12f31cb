"""The limits that all resources share, and the protocol by which a validator applies its rules."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from google.protobuf.message import Message

from federation.errors import InvalidField, InvalidWrite
from souverix.typed_values import ID

#: Maximum size of a value in the log. Larger values are stored as blobs and referenced by digest.
MAX_VALUE_BYTES = 64 * 1024

#: Limits on tags and labels.
MAX_TAGS = 64
MAX_LABELS = 64
MAX_WORD_BYTES = 128
MAX_LABEL_VALUE_BYTES = 512

#: Maximum length of a display name or reason, which should be a single line.
MAX_TEXT_BYTES = 1024


class ApplyRule(Protocol):
    """Applies one rule of a validator. `path` is the common prefix of the fields that the rule reads."""

    def __call__[*Args](self, path: tuple[str, ...], rule: Callable[[*Args], None], /, *args: *Args) -> None:
        """Calls `rule`, which raises `InvalidWrite` if the fields are invalid."""


def enforce[*Args](_path: tuple[str, ...], rule: Callable[[*Args], None], /, *args: *Args) -> None:
    """The `ApplyRule` of admission, which stops at the first invalid field."""
    rule(*args)


def check_id(value: str, field: str) -> str:
    """Returns `value` if it is a valid ID, and raises `InvalidWrite` otherwise."""
    if problem := ID.find_problem(value):
        raise InvalidField(field, problem if value else f"is required: {ID.expected}")
    return value


def check_text(value: str, field: str, limit: int = MAX_TEXT_BYTES) -> None:
    """Raises `InvalidWrite` if a string is longer than `limit` bytes."""
    if len(value) * 4 > limit and len(value.encode()) > limit:
        raise InvalidField(field, f"is longer than {limit} bytes")


def check_size(value: Message, field: str) -> None:
    """Raises `InvalidWrite` if a value is too large to store in the log."""
    size = value.ByteSize()
    if size > MAX_VALUE_BYTES:
        limit_text = f"limit {MAX_VALUE_BYTES}"
        raise InvalidField(
            field, f"is too large ({size} bytes, {limit_text}); store large data separately and reference it by digest"
        )


def check_tags(tags: Sequence[str], field: str) -> None:
    """Validates the tags of the message at path `field`. Raises `InvalidWrite` if they exceed a limit."""
    if len(tags) > MAX_TAGS:
        raise InvalidField(f"{field}.tags", f"has more than {MAX_TAGS} tags")
    for index, tag in enumerate(tags):
        if not tag or len(tag.encode()) > MAX_WORD_BYTES:
            detail = f"is empty or longer than {MAX_WORD_BYTES} bytes"
            raise InvalidField(f"{field}.tags[{index}]", detail)


def check_labels(labels: Mapping[str, str], field: str) -> None:
    """Validates the labels of the message at path `field`. Raises `InvalidWrite` if they exceed a limit."""
    field = f"{field}.labels"
    if len(labels) > MAX_LABELS:
        raise InvalidField(field, f"has more than {MAX_LABELS} labels")
    for name, value in labels.items():
        if not name or len(name.encode()) > MAX_WORD_BYTES:
            raise InvalidField(field, f"has a name that is empty or longer than {MAX_WORD_BYTES} bytes")
        if len(value.encode()) > MAX_LABEL_VALUE_BYTES:
            detail = f"{field}[{name}] is longer than {MAX_LABEL_VALUE_BYTES} bytes"
            raise InvalidWrite(detail, field=field)
