"""Checks and fills templates in a short-lived child process, `sandbox`. The caller never loads the template library."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

MAX_OUTPUT_BYTES: Final = 2**20
"""Of all files of one call. A node keeps them in memory."""

MAX_PROCESSOR_TIME_S: Final = 2
"""A file of the largest size needs a small part of this."""

_TIMEOUT_S: Final = 60.0
"""For a child that gets no processor time."""

_MAX_ANSWER_BYTES: Final = 8 * MAX_OUTPUT_BYTES
"""JSON needs up to six bytes for one."""


class TemplateError(ValueError):
    """The templates cannot be filled. The text names file, line and cause, and contains no value."""


class RendererFailed(TemplateError):
    """The child process has failed. The templates may be right, so another attempt can succeed."""


@dataclass(frozen=True, slots=True)
class Rendered:
    """The text of each file by its path, and the sorted names of the labels that the templates can read.

    These include labels that the node lacks, and may be just ALL_LABELS.
    """

    files: dict[str, str]
    labels: tuple[str, ...]


def render(
    templates: Mapping[str, str], values: Mapping[str, Any], labels: Mapping[str, str]
) -> Rendered:
    """Fills templates, given by the paths of their files. Equal input gives equal output.

    Blocks while the child runs; without templates there is none. Raises TemplateError.
    """
    if not templates:
        return Rendered({}, ())
    answer = _ask(templates, {"values": dict(values), "labels": dict(labels)})
    # The paths are the caller's: the child cannot add one.
    return Rendered(
        dict(zip(sorted(templates), answer["texts"], strict=True)), tuple(answer["labels"])
    )


def check(templates: Mapping[str, str]) -> None:
    """Raises TemplateError if a template is wrong whatever the values are. Blocks as `render` does."""
    if templates:
        _ask(templates, None)


def _ask(templates: Mapping[str, str], context: dict[str, Any] | None) -> Any:
    # Sorted, because the fields of a protobuf Struct have another order in each process.
    question = json.dumps({"templates": dict(templates), "context": context}, sort_keys=True)
    try:
        code, output = _run(question.encode())
        answer = json.loads(output) if code == 0 else None
    except (OSError, ValueError) as error:
        raise RendererFailed(f"the process that fills templates has failed: {error}") from error
    if code == -signal.SIGXCPU:
        raise TemplateError(
            f"the templates need more than {MAX_PROCESSOR_TIME_S} s of processor time: shorten their loops"
        )
    if answer is None:
        raise RendererFailed(f"the process that fills templates has ended with code {code}")
    if "error" in answer:
        raise TemplateError(answer["error"])
    return answer


def _run(question: bytes) -> tuple[int, bytes]:
    inherited = {"LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE"} & os.environ.keys()
    with subprocess.Popen(
        (sys.executable, "-P", "-m", "souverix.templates.sandbox"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # a traceback can show values
        env={name: os.environ[name] for name in inherited} | {"PYTHONHASHSEED": "0"},
    ) as child:
        assert child.stdin and child.stdout  # noqa: S101, PT018 for the type checker
        timer = threading.Timer(_TIMEOUT_S, child.kill)
        timer.start()
        try:
            with contextlib.suppress(BrokenPipeError), child.stdin:
                child.stdin.write(question)
            with child.stdout:
                output = child.stdout.read(_MAX_ANSWER_BYTES)
            return child.wait(), output
        finally:
            timer.cancel()
