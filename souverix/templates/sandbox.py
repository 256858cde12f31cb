"""The child process of `rendering`: gives up its rights, reads one question in JSON, and prints the answer."""

from __future__ import annotations

import importlib
import json
import math
import os
import resource
import sys
import time
from typing import Final

from souverix.templates.language import answer
from souverix.templates.rendering import MAX_PROCESSOR_TIME_S

_NOBODY: Final = 65534

_MAX_MEMORY_BYTES: Final = 128 * 2**20
"""The interpreter needs a tenth of this, and the smallest nodes can spare it for a moment."""

#: Jinja2 and Python import these at their first use, when this process cannot open files any more.
_LATE_IMPORTS: Final = (
    "encodings.unicode_escape",
    "html",
    "jinja2.debug",
    "pprint",
    "textwrap",
    "unicodedata",
)


def confine() -> None:
    """From here on, this process is not root, and cannot open a file or socket, or start a process. Raises OSError."""
    for module in _LATE_IMPORTS:
        importlib.import_module(module)
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setuid(_NOBODY)
    processor_time_s = math.ceil(time.process_time()) + MAX_PROCESSOR_TIME_S
    resource.setrlimit(resource.RLIMIT_CPU, (processor_time_s, processor_time_s + 1))
    resource.setrlimit(resource.RLIMIT_DATA, (_MAX_MEMORY_BYTES, _MAX_MEMORY_BYTES))
    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC):
        resource.setrlimit(limit, (0, 0))


def main() -> None:
    """Answers the question on the standard input."""
    try:
        confine()
    except OSError as error:
        cause = f"the process that fills templates cannot give up its rights ({error.strerror})"
        json.dump({"error": f"{cause}: allow it to become user {_NOBODY}"}, sys.stdout)
    else:
        json.dump(answer(**json.load(sys.stdin)), sys.stdout)


if __name__ == "__main__":
    main()
