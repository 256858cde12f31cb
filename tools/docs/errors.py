"""Generates the page of errors: the reasons in the code, with their explanations from docs/reference/errors.toml."""

import ast
import re
from collections.abc import Iterable, Iterator

from tools.docs.markdown import table
from tools.docs.sources import explanations, modules

HEAD = """\
# Errors

Controllers return errors as a gRPC status with a `google.rpc.ErrorInfo` detail whose domain is `souverix.controller`.
This page lists the possible values of its `reason` field. To see the details with grpcurl, pass `-format-error`.
For problems other than failed requests, see [Troubleshooting](../operate/troubleshooting.md).
"""

#: The code whose errors reach callers.
FOLDERS = ("controller", "federation", "souverix/formats/bundle", "souverix/payloads", "souverix/trust")

#: Modules that declare reasons. Others only pass them to the errors that they raise.
_DECLARING = re.compile(r"(errors|exceptions|status)\.py")
_REASON = re.compile(r"[A-Z]{2,}(_[A-Z]+)*")


def page() -> str:
    """Returns the page. Raises `ValueError` if a reason has no explanation, or an explanation no reason."""
    groups = explanations("errors.toml")
    explained = {reason for group in groups.values() for reason in group}
    raised: set[str] = set()
    named: set[str] = set()
    for path, module in modules(*FOLDERS, containing=f"[\"']{_REASON.pattern}[\"']"):
        named.update(_reasons(ast.walk(module)))
        declares = _DECLARING.fullmatch(path.name)
        raised.update(_reasons(ast.walk(module) if declares else _arguments_of_errors(module)))
    if missing := raised - explained:
        raise ValueError(f"errors.toml does not explain {sorted(missing)}")
    if stale := explained - named:
        raise ValueError(f"errors.toml has reasons that are not in the code: {sorted(stale)}")
    sections = [HEAD]
    for title, group in groups.items():
        rows = [(f"`{reason}`", *texts) for reason, texts in sorted(group.items())]
        sections += [f"## {title}\n", table(("Reason", "Cause", "What to do"), rows)]
    return "\n".join(sections)


def _reasons(nodes: Iterable[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.Constant(str(text)) if _REASON.fullmatch(text):
                yield text


def _arguments_of_errors(module: ast.Module) -> Iterator[ast.expr]:
    """Yields the arguments of the calls that make an error for a caller."""
    for node in ast.walk(module):
        match node:
            case ast.Call(ast.Name("ServiceError" | "EnrollmentRejected" | "CertificateRequestRejected"), args):
                yield from args
            case ast.Call(_, [ast.Attribute(ast.Attribute(attr="StatusCode")), *args]):
                yield from args
