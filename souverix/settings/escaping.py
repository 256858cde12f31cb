"""The escapes of the templates' quoting filters. Secret masking uses them too, to recognize a quoted secret."""

import re


def escape_for_env_file(text: str) -> str:
    """Escapes a string for use between double quotes in Compose's `env_file` or systemd's `EnvironmentFile`."""
    return re.sub(r'[\\"$]', r"\\\g<0>", text)


def escape_for_shell(text: str) -> str:
    """Escapes a string for use between single quotes in a POSIX shell."""
    return text.replace("'", r"'\''")
