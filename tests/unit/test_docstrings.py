"""Public functions in shipped code document every exception that they raise."""

import ast
import builtins
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SHIPPED = ("controller", "federation", "souverix")

#: These indicate a bug, which no caller handles.
PROGRAMMING_ERRORS = {"AssertionError", "NotImplementedError"}

Function = ast.FunctionDef | ast.AsyncFunctionDef


def public_functions(scope: ast.Module | ast.ClassDef) -> Iterator[Function]:
    """Yields functions and methods. It leaves out commands, whose docstring is the text of `--help`."""
    for node in scope.body:
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            yield from public_functions(node)
        elif isinstance(node, Function) and not node.name.startswith("_"):
            decorators = " ".join(map(ast.unparse, node.decorator_list))
            if not re.search(r"\bclick\.|\.(command|group)\(", decorators):
                yield node


def raised_names(node: ast.AST, factories: Mapping[str, str]) -> Iterator[str]:
    """Yields the names in the `raise` statements of a node's own code, except those that this code catches."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, Function | ast.ClassDef):
            continue
        rejection = ""
        if isinstance(node, ast.Try) and child in node.body:
            rejection = " ".join(ast.unparse(handler.type) for handler in node.handlers if handler.type)
        names = list(raised_names(child, factories))
        if isinstance(child, ast.Raise) and child.exc is not None:
            name = ast.unparse(child.exc).partition("(")[0].rpartition(".")[2]
            names.append(factories.get(name, name))
        yield from (name for name in names if name not in re.findall(r"\w+", rejection))


def is_named(error: str, docstring: str, bases: Mapping[str, str]) -> bool:
    """Returns whether a docstring names an error, or one of its base classes other than `Exception`."""
    if error in re.findall(r"\w+", docstring):
        return True
    base = bases.get(error, "Exception")
    return base not in ("Exception", error) and is_named(base, docstring, bases)


def unnamed_errors(module: ast.Module, bases: Mapping[str, str]) -> Iterator[tuple[Function, str]]:
    """Yields each function with an error that it does not name.

    An error made by a function of the module is known by that function's return type. For any other error without a
    class in its `raise` statement, the docstring must have the word "raises".
    """
    factories = {
        node.name: ast.unparse(node.returns).partition(" |")[0].rpartition(".")[2]
        for node in ast.walk(module)
        if isinstance(node, Function) and node.returns
    }
    for function in public_functions(module):
        docstring = ast.get_docstring(function) or ""
        for name in sorted(set(raised_names(function, factories)) - PROGRAMMING_ERRORS):
            is_class = name[0].isupper() and name != "Exception"
            if not (is_named(name, docstring, bases) if is_class else "raises" in docstring.lower()):
                yield function, name


@pytest.fixture(scope="module")
def sources() -> dict[Path, str]:
    """The shipped modules, without the generated ones."""
    paths = [path for folder in SHIPPED for path in sorted((ROOT / folder).rglob("*.py"))]
    assert len(paths) > 100
    return {path.relative_to(ROOT): path.read_text() for path in paths if "_pb2" not in path.name}


def test_documented_exceptions_exist(sources: dict[Path, str]) -> None:
    """A renamed error must be renamed in docstrings, too."""
    declarations = re.findall(r"^ *(?:class|except|from|import|raise) .*", "\n".join(sources.values()), re.MULTILINE)
    known = {*dir(builtins), *re.findall(r"\w+", " ".join(declarations))}
    unknown = [
        f"{path}: {name}"
        for path, source in sources.items()
        for sentence in re.findall(r"\bRaises\s[^.]*", source)
        for name in re.findall(r"\b(?:[A-Z][a-z]+){2,}\b", sentence)
        if name not in known
    ]
    assert not unknown, "\n".join(unknown)


def test_public_functions_document_their_exceptions(sources: dict[Path, str]) -> None:
    bases = dict(re.findall(r"^class (\w+)\((\w+)", "\n".join(sources.values()), re.MULTILINE))
    unnamed = [
        f"{path}:{function.lineno}: {function.name} raises {name}"
        for path, source in sources.items()
        if "raise " in source
        for function, name in unnamed_errors(ast.parse(source), bases)
    ]
    assert not unnamed, "\n".join(unnamed)


def test_undocumented_exception_is_detected_even_when_raised_through_a_factory() -> None:
    source = '''
def _refused() -> Refused: ...

def load(path):
    """Raises `Missing` if there is no such file."""
    try:
        raise Handled
    except Handled as error:
        raise _refused() from error
    raise Missing(path)
    raise Deleted(path)
    raise Damaged(path)

def _private():
    raise Damaged
'''
    unnamed = unnamed_errors(ast.parse(source), {"Deleted": "Missing"})
    assert [name for _, name in unnamed] == ["Damaged", "Refused"]
