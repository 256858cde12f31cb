"""The form of principals: `KIND:NAME`, for example `user:alice` or `oidc:alice@corp`.

Events, role bindings and the audit log use these names. The first colon ends the kind. In a name from a token, the
provider's name follows the last `@`; it contains neither sign. The text between them is exactly what the provider
wrote, so that two people never get the same name.
"""

from __future__ import annotations

import re
from typing import Final

#: Longest name of a person or a group, including its provider.
MAX_NAME: Final = 128

#: Characters allowed in names, besides letters and digits. Providers use them (`auth0|5f3c`, `alice+ops@example.com`,
#: `a_example.com#EXT#@corp.example`, `urn:corp:alice`, `CN=noc,OU=ops`, `o'neill`). None of them has an effect where a
#: name is shown or typed: a name is one word in a table and in a log, and is literal in a shell between double
#: quotation marks.
SIGNS: Final = "._@/-|#+:=,'~^&%"

_NAME: Final = rf"[A-Za-z0-9{re.escape(SIGNS)}]{{1,{MAX_NAME}}}"
_PRINCIPAL: Final = re.compile(f"[a-z]+:{_NAME}")
_MEMBER: Final = re.compile(f"(user|oidc|group):{_NAME}")


def is_principal(text: str) -> bool:
    """Whether the text is a valid principal, and may be written into the audit log."""
    return _PRINCIPAL.fullmatch(text) is not None


def is_member(text: str) -> bool:
    """Whether a role binding may contain this name: people, by certificate or by token, and groups."""
    return _MEMBER.fullmatch(text) is not None
