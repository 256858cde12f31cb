"""A lazy import (PEP 810) saves time and memory only if its own module does not use it while it loads."""

import ast
from collections.abc import Iterator

import pytest

from tools.docs.sources import ROOT


def find_names_used_while_loading(node: ast.AST) -> Iterator[str]:
    """Includes the annotations of class attributes, because `dataclass` and `NamedTuple` evaluate them."""
    match node:
        case ast.Name():
            yield node.id
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            for part in filter(None, (*node.decorator_list, *node.args.defaults, *node.args.kw_defaults)):
                yield from find_names_used_while_loading(part)
        case ast.Lambda() | ast.TypeAlias():
            pass
        case _:
            for child in ast.iter_child_nodes(node):
                yield from find_names_used_while_loading(child)


def find_defeated_imports(source: str) -> set[str]:
    module = ast.parse(source)
    imports = (node for node in module.body if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy)
    names = {alias.asname or alias.name.partition(".")[0] for node in imports for alias in node.names}
    return names.intersection(find_names_used_while_loading(module))


@pytest.mark.parametrize(
    ("use", "defeated"),
    [
        ("@dataclass\nclass Keys:\n    tpm: Tpm | None", {"Tpm"}),
        ("def load(kind=Tpm): ...", {"Tpm"}),
        ("def load(tpm: Tpm) -> Tpm:\n    return Tpm()", set()),
        ("type OptionalTpm = Tpm | None", set()),
    ],
)
def test_only_uses_at_load_time_defeat_a_lazy_import(use: str, defeated: set[str]) -> None:
    assert find_defeated_imports(f"lazy from tpm import Tpm\n{use}") == defeated


def test_no_module_defeats_its_own_lazy_import() -> None:
    sources = {
        path: path.read_text() for package in ("controller", "souverix") for path in (ROOT / package).rglob("*.py")
    }
    defeated = {path: find_defeated_imports(source) for path, source in sources.items() if "\nlazy " in source}
    assert defeated
    assert not {path: names for path, names in defeated.items() if names}
