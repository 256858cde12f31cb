"""Rejects writes with templates that cannot be rendered. Templates are only ever compiled in a child process."""

import asyncio
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import grpc
from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct

from controller.errors.exceptions import ServiceError
from federation.errors import InvalidWrite
from souverix.manifest.declaration import split_configuration
from souverix.settings.config_files import FILES_KEY
from souverix.templates.rendering import RendererFailed, TemplateError, check
from souverix.trust.documents import struct_to_document

#: Limits checks to one child process at a time, so that they cannot exhaust the CPUs or the shared thread pool.
_CHECKER: Final = ThreadPoolExecutor(max_workers=1, thread_name_prefix="templates")


class TemplateChecker:
    """Validates the templates of one request. Remembers the results, because each compilation starts a process."""

    def __init__(self) -> None:
        #: The (path, text) pairs that have compiled.
        self._valid: set[tuple[str, str]] = set()
        #: The error for each set of pairs that has not.
        self._errors: dict[frozenset[tuple[str, str]], TemplateError] = {}

    async def check(self, message: Message) -> None:
        """Validates the templates in all of a message's configurations. Raises `InvalidWrite` or `ServiceError`."""
        if FILES_KEY.encode() not in message.SerializeToString():
            return
        for configuration in find_configurations(message):
            try:
                templates, _ = split_configuration(struct_to_document(configuration))
                await self._compile(templates)
            except RendererFailed as error:
                raise ServiceError(
                    grpc.StatusCode.UNAVAILABLE, "TEMPLATES_NOT_CHECKED", f"{error}; try again"
                ) from error
            except ValueError as error:
                raise InvalidWrite(str(error), field="configuration") from error

    async def _compile(self, templates: Mapping[str, str]) -> None:
        pairs = frozenset(templates.items())
        if pairs in self._errors:
            raise self._errors[pairs]
        if pairs <= self._valid:
            return
        try:
            await asyncio.get_running_loop().run_in_executor(_CHECKER, check, templates)
        except TemplateError as error:
            self._errors[pairs] = error
            raise
        self._valid |= pairs


def find_configurations(message: Any) -> Iterator[Struct]:
    """Yields every configuration in a message, at any depth."""
    for field, value in message.ListFields():
        if isinstance(value, Struct):
            if field.name == "configuration":
                yield value
        elif field.message_type is not None and field.name != "actual_state":
            items = value if field.is_repeated else [value]
            for element in items.values() if isinstance(items, Mapping) else items:
                if isinstance(element, Message):
                    yield from find_configurations(element)
