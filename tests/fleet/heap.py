"""Measures the memory that the controllers in this process retain, by the attribute or variable that holds it.

The measurement follows references instead of asking the allocator, so it excludes agents, the test harness and the
spare capacity of containers. It cannot see inside native libraries such as SQLite.
"""

import asyncio
import gc
import logging
import sys
from array import array
from collections import Counter, deque
from collections.abc import Iterator
from functools import cache
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
from google.protobuf.message import Message

PACKAGES = ("controller.", "federation.")

REFERENCE_BYTES = 8

#: These lead out of the controllers, to the rest of the process.
_BOUNDARIES = (type, ModuleType, CodeType, FrameType, asyncio.AbstractEventLoop, logging.Logger)

_LRU_CACHE: type[Any] = type(cache(len))


def measure_retained_bytes() -> Counter[str]:
    """Returns the size of each structure, such as `SubjectTable.subjects`, summed over all replicas.

    An object with several owners counts for the nearest one.
    """
    gc.collect()
    sizes: Counter[str] = Counter()
    pending = deque(_iter_roots())
    seen: dict[int, object] = {}
    while pending:
        owner, value = pending.popleft()
        sizes[owner] += REFERENCE_BYTES
        if id(value) not in seen and not _is_boundary(type(value)) and not _has_capacity(value):
            seen[id(value)] = value
            sizes[owner] += _count_data_bytes(value)
            pending.extend(_iter_references(owner, value))
    return sizes


def _iter_roots() -> Iterator[tuple[str, object]]:
    """Yields the controllers' global variables, and the local variables of their waiting tasks."""
    for name, module in sorted(sys.modules.items()):
        if name.startswith(PACKAGES):
            yield from ((f"{name}.{key}", value) for key, value in vars(module).items() if not key.startswith("__"))
    coroutines = [value for value in gc.get_objects() if type(value) in (CoroutineType, AsyncGeneratorType)]
    for coroutine in sorted(coroutines, key=lambda coroutine: coroutine.__qualname__):
        frame = coroutine.cr_frame if type(coroutine) is CoroutineType else coroutine.ag_frame
        if frame is not None and frame.f_globals["__name__"].startswith(PACKAGES):
            yield f"{coroutine.__qualname__}()", coroutine


def _iter_references(owner: str, value: Any) -> Iterator[tuple[str, object]]:
    cls = type(value)
    if cls is FunctionType:
        yield from ((owner, cell) for cell in value.__closure__ or ())
    elif isinstance(value, dict):
        # The garbage collector skips string keys.
        yield from ((owner, item) for item in (*value, *value.values()))
    elif _is_in(cls, PACKAGES) and not isinstance(value, tuple | list | set | deque):
        slots = (name for base in cls.__mro__ for name in vars(base).get("__slots__", ()))
        for name in (*slots, *getattr(value, "__dict__", ())):
            yield f"{cls.__name__}.{name}", getattr(value, name, None)
    else:
        yield from ((owner, item) for item in gc.get_referents(value))


def _count_data_bytes(value: object) -> int:
    if isinstance(value, str | bytes | bytearray):
        return len(value)
    if isinstance(value, array | np.ndarray):
        return value.nbytes if isinstance(value, np.ndarray) else len(value) * value.itemsize
    return value.ByteSize() if isinstance(value, Message) else 0


def _has_capacity(value: Any) -> bool:
    """Returns whether the standard library limits a container's length."""
    if type(value) is _LRU_CACHE:
        return value.cache_info().maxsize is not None
    return isinstance(value, deque) and value.maxlen is not None


def _is_boundary(cls: type) -> bool:
    return issubclass(cls, _BOUNDARIES) or _is_in(cls, ("tests.", "unittest.", "_pytest."))


def _is_in(cls: type, packages: tuple[str, ...]) -> bool:
    return str(cls.__module__).startswith(packages)
