"""Refuses a write with templates that no node can fill. They are compiled in a child process, never in this one."""

from __future__ import annotations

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
from souverix.templates.rendering import RendererFailed, check, render
from souverix.trust.documents import document_of
from souverix.trust.secret_values import has_secrets

#: One child at a time, so that templates cannot take all processors, or the threads of other work.
_CHECKER: Final = ThreadPoolExecutor(max_workers=1, thread_name_prefix="templates")


async def check_templates(request: Message) -> None:
    """Checks all configurations that a request declares. Raises `InvalidWrite` and `ServiceError`."""
    if FILES_KEY.encode() not in request.SerializeToString():
        return
    run, checked = asyncio.get_running_loop().run_in_executor, set[tuple[str, str]]()
    for field, configuration in configurations_in(request):
        try:
            templates, values = split_configuration(document_of(configuration))
            is_known = not (
                has_secrets(values) or any("labels" in each for each in templates.values())
            )
            # Only a command's document is whole. Any other can get values from another declaration.
            if field == "document" and is_known:
                await run(_CHECKER, render, templates, values, {})
            elif not checked.issuperset(templates.items()):
                await run(_CHECKER, check, templates)
                checked.update(templates.items())
        except RendererFailed as error:
            raise ServiceError(
                grpc.StatusCode.UNAVAILABLE, "TEMPLATES_NOT_CHECKED", f"{error}; try again"
            ) from error
        except ValueError as error:
            raise InvalidWrite(str(error), field=field) from error


def configurations_in(message: Any) -> Iterator[tuple[str, Struct]]:
    """Yields the configurations that a message declares, each after the name of its field."""
    for field, value in message.ListFields():
        if isinstance(value, Struct):
            if field.name in ("configuration", "document"):
                yield field.name, value
        elif field.message_type is not None and field.name != "actual_state":
            items = value if field.is_repeated else [value]
            for each in items.values() if isinstance(items, Mapping) else items:
                if isinstance(each, Message):
                    yield from configurations_in(each)
