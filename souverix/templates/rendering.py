"""Checks and renders templates in a short-lived `sandbox` subprocess, so that the caller never imports Jinja2."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from souverix.settings.config_files import ALL_LABELS, NODE_LABELS, select_labels

MAX_OUTPUT_BYTES: Final = 2**20
"""Maximum combined size of the files rendered in one call. Nodes keep them in memory."""

MAX_CPU_TIME_S: Final = 2
"""CPU time limit. Even a file of the maximum size needs only a fraction of it."""

_TIMEOUT_S: Final = 60.0
"""Wall-clock timeout, for a subprocess that is starved of CPU time."""

_MAX_RESPONSE_BYTES: Final = 8 * MAX_OUTPUT_BYTES
"""JSON escaping expands one byte to at most six."""


class TemplateError(ValueError):
    """Rendering failed. The message gives the file, line and cause, and never contains values."""


class RendererFailed(TemplateError):
    """The renderer subprocess failed. The templates may be valid, so a retry can succeed."""


@dataclass(frozen=True, slots=True)
class RenderedFiles:
    """The rendered files by path, and the sorted names of the labels that the templates can read.

    The names can include labels that the node does not have, `NODE_LABELS` and `ALL_LABELS`.
    """

    files: dict[str, str]
    labels: tuple[str, ...]
    #: A digest of the values that no template reads, or empty if there are none. It covers plaintext secrets.
    unread_values: str = ""


def render(templates: Mapping[str, str], values: Mapping[str, Any], labels: Mapping[str, str]) -> RenderedFiles:
    """Renders templates, keyed by output path. Rendering is deterministic.

    `labels` includes the built-in `NODE_LABELS`. Blocks while the subprocess runs. Raises TemplateError.
    """
    if not templates:
        return RenderedFiles({}, ())
    response = _query_sandbox(templates, build_context(values, labels))
    # Use the caller's paths, so that the subprocess cannot add files.
    files = dict(zip(sorted(templates), response["texts"], strict=True))
    return RenderedFiles(files, tuple(response["labels"]), response["unread_values"])


def build_context(values: Mapping[str, Any], labels: Mapping[str, str]) -> dict[str, Any]:
    """Returns the template variables. `labels` includes the built-in `NODE_LABELS`."""
    return {
        "values": dict(values),
        "labels": select_labels([ALL_LABELS], labels),
        "node": {field: labels[name] for field, name in NODE_LABELS.items() if name in labels},
    }


def may_depend_on_node(template: str) -> bool:
    """Returns whether a template's output could differ between nodes that have the same configuration."""
    return re.search(r"\b(labels|node)\b", template) is not None


def check(templates: Mapping[str, str]) -> None:
    """Compiles templates without values. Blocks while the subprocess runs, and raises TemplateError."""
    if templates:
        _query_sandbox(templates, None)


def _query_sandbox(templates: Mapping[str, str], context: dict[str, Any] | None) -> Any:
    # Sort the keys, because the field order of a protobuf Struct differs between processes.
    request = json.dumps({"templates": dict(templates), "context": context}, sort_keys=True)
    try:
        exit_code, output = run_sandbox(["souverix.templates.sandbox"], request.encode(), _TIMEOUT_S)
        response = json.loads(output) if exit_code == 0 else None
    except (OSError, ValueError) as error:
        raise RendererFailed(f"the template renderer failed: {error}") from error
    if exit_code == -signal.SIGXCPU:
        raise TemplateError(
            f"rendering the templates exceeded the CPU time limit of {MAX_CPU_TIME_S} s; check for long loops"
        )
    if response is None:
        raise RendererFailed(f"the template renderer exited with code {exit_code}")
    if "error" in response:
        raise TemplateError(response["error"])
    return response


def run_sandbox(arguments: Sequence[str], request: bytes, timeout_s: float) -> tuple[int, bytes]:
    """Runs a Python module that confines itself, and returns its exit code and output. Blocks, and raises OSError.

    `arguments` starts with the module's name, and `request` is its standard input. It is killed after `timeout_s`.
    """
    inherited_variables = {"LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE"} & os.environ.keys()
    with subprocess.Popen(
        (sys.executable, "-P", "-m", *arguments),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # A traceback could reveal secret values.
        env={name: os.environ[name] for name in inherited_variables} | {"PYTHONHASHSEED": "0"},
    ) as child:
        assert child.stdin and child.stdout  # noqa: S101, PT018 for the type checker
        timer = threading.Timer(timeout_s, child.kill)
        timer.start()
        try:
            with contextlib.suppress(BrokenPipeError), child.stdin:
                child.stdin.write(request)
            with child.stdout:
                output = child.stdout.read(_MAX_RESPONSE_BYTES)
            return child.wait(), output
        finally:
            timer.cancel()
