"""Collects the kinds and checks that the modules of `checks/` and `probes/` declare. Nothing else lists them."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Mapping
from functools import cache
from types import ModuleType
from typing import Final, TypeVar

from controller.features.attention import checks, probes
from controller.features.attention.conditions import AttentionKind

D = TypeVar("D")


@cache
def _modules() -> list[ModuleType]:
    return [
        importlib.import_module(module.name)
        for package in (checks, probes)
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}.")
    ]


def declared(declaration_type: type[D]) -> list[D]:
    """Returns the module-level values of a type, each once."""
    values = (value for module in _modules() for value in vars(module).values())
    return list(dict.fromkeys(value for value in values if isinstance(value, declaration_type)))


#: All kinds, by their number in the protocol.
KINDS: Final[Mapping[int, AttentionKind]] = {kind.number: kind for kind in declared(AttentionKind)}
