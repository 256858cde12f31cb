"""The principal syntax `KIND:NAME`, such as `user:alice` or `oidc:alice@corp`.

Principals appear in events, role bindings and the audit log. The kind ends at the first colon. For OIDC principals, the
provider name follows the last `@`, and contains neither `:` nor `@`. The part in between is the provider's claim,
unmodified, so that two users never map to the same principal.
"""

import re
from typing import Final

#: Maximum length of a user or group name, including the provider.
MAX_NAME: Final = 128

#: Punctuation that is allowed in names because providers use it (`auth0|5f3c`, `alice+ops@example.com`,
#: `a_example.com#EXT#@corp.example`, `urn:corp:alice`, `CN=noc,OU=ops`, `o'neill`). With these characters, a name
#: remains a single word in tables and logs, and is literal inside double quotes in a shell.
NAME_PUNCTUATION: Final = "._@/-|#+:=,'~^&%"

_NAME: Final = rf"[A-Za-z0-9{re.escape(NAME_PUNCTUATION)}]{{1,{MAX_NAME}}}"
_PRINCIPAL: Final = re.compile(f"[a-z]+:{_NAME}")
_MEMBER: Final = re.compile(f"(user|oidc|group):{_NAME}")


def is_principal(text: str) -> bool:
    """Returns whether a string is a valid principal, and therefore safe to write to the audit log."""
    return _PRINCIPAL.fullmatch(text) is not None


def is_member(text: str) -> bool:
    """Returns whether a string is a valid role binding member: a certificate user, an OIDC user or a group."""
    return _MEMBER.fullmatch(text) is not None
