"""The syntax and size limits of script requests and catalogues, which agents, controllers and clients share."""

import re
from collections.abc import Mapping
from typing import Final

from souverix.formatting import quote_truncated

_NAME_PART: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"

#: A script's name. The scripts of a release are named "COMPONENT/SCRIPT".
SCRIPT_NAME: Final = re.compile(rf"(?:{_NAME_PART}/)?{_NAME_PART}")

#: A parameter's name, which becomes part of an environment variable.
PARAMETER_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,62}")

#: The longest timeout that a script can declare.
MAX_TIMEOUT_S: Final = 3_600.0

MAX_PARAMETERS: Final = 32
MAX_VALUE_BYTES: Final = 4096
MAX_CHOICES: Final = 64

#: The most scripts, and the most problems, that a catalogue lists.
MAX_SCRIPTS: Final = 128
MAX_PROBLEMS: Final = 16

#: The name of the inventory blob that contains a node's serialized `ScriptCatalog`, in a single chunk.
CATALOG_BLOB_NAME: Final = "scripts"


def check_request(script: str, parameters: Mapping[str, str]) -> None:
    """Raises `ValueError` if a script name or its parameters are malformed, whatever the script's declaration."""
    if not SCRIPT_NAME.fullmatch(script):
        raise ValueError(
            f"{quote_truncated(script)} is not a valid script name; expected SCRIPT or COMPONENT/SCRIPT, where each "
            "part has at most 63 letters, digits, dots, hyphens and underscores, and starts with a letter or digit"
        )
    if len(parameters) > MAX_PARAMETERS:
        raise ValueError(f"too many parameters: {len(parameters)} (limit {MAX_PARAMETERS})")
    for name, value in sorted(parameters.items()):
        if not PARAMETER_NAME.fullmatch(name):
            raise ValueError(
                f"{quote_truncated(name)} is not a valid parameter name; expected at most 63 lower-case letters, "
                "digits and underscores, starting with a letter"
            )
        if len(value.encode()) > MAX_VALUE_BYTES:
            raise ValueError(f"parameter {name} is longer than {MAX_VALUE_BYTES} bytes")
        if "\0" in value:
            raise ValueError(f"parameter {name} contains a NUL character")
