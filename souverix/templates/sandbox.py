"""The renderer subprocess: drops privileges, reads one JSON request and prints the response."""

import importlib
import json
import math
import os
import resource
import sys
import time
from typing import Final

from souverix.templates.language import render_templates
from souverix.templates.rendering import MAX_CPU_TIME_S

_NOBODY: Final = 65534

_MAX_MEMORY_BYTES: Final = 128 * 2**20
"""About ten times what the interpreter needs, yet briefly available even on the smallest nodes."""

#: Imported in advance, because Jinja2 and Python load them lazily and the confined process cannot open files.
_LATE_IMPORTS: Final = ("encodings.unicode_escape", "html", "jinja2.debug", "pprint", "textwrap", "unicodedata")


def confine() -> None:
    """Drops root, limits CPU and memory, and forbids new files, sockets and processes. Raises OSError."""
    for module in _LATE_IMPORTS:
        importlib.import_module(module)
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setuid(_NOBODY)
    cpu_time_s = math.ceil(time.process_time()) + MAX_CPU_TIME_S
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_time_s, cpu_time_s + 1))
    resource.setrlimit(resource.RLIMIT_DATA, (_MAX_MEMORY_BYTES, _MAX_MEMORY_BYTES))
    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC):
        resource.setrlimit(limit, (0, 0))


def main() -> None:
    """Handles the request on standard input."""
    try:
        confine()
    except OSError as error:
        cause = f"the template renderer failed to drop privileges ({error.strerror})"
        json.dump({"error": f"{cause}; allow it to switch to user {_NOBODY}"}, sys.stdout)
    else:
        json.dump(render_templates(**json.load(sys.stdin)), sys.stdout)


if __name__ == "__main__":
    main()
