"""Discovers the attention kinds and checks declared in `checks/` and `probes/`, so they need no registration."""

import importlib
import pkgutil
from collections.abc import Mapping
from functools import cache
from types import ModuleType
from typing import Final

from controller.features.attention import checks, probes
from controller.features.attention.conditions import AttentionKind


@cache
def _import_modules() -> list[ModuleType]:
    return [
        importlib.import_module(module.name)
        for package in (checks, probes)
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}.")
    ]


def find_declarations[D](declaration_type: type[D]) -> list[D]:
    """Returns the distinct module-level instances of `declaration_type` in `checks/` and `probes/`."""
    values = (value for module in _import_modules() for value in vars(module).values())
    return list(dict.fromkeys(value for value in values if isinstance(value, declaration_type)))


#: All attention kinds, by protobuf enum value.
KINDS: Final[Mapping[int, AttentionKind]] = {kind.number: kind for kind in find_declarations(AttentionKind)}
