"""The URI that names a key in a PKCS#11 token (RFC 7512). Errors never quote one: it may have a PIN by mistake."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote_to_bytes

from souverix.trust.errors import KeyUnreadable

SCHEME = "pkcs11:"

EXAMPLE = "pkcs11:token=LABEL;object=LABEL?module-path=/FILE.so&pin-source=file:/FILE"

_OF_TOKEN = ("token", "manufacturer", "model", "serial", "slot-id")
_IN_PATH = (*_OF_TOKEN, "object", "id", "type")
_IN_QUERY = ("module-path", "pin-source")


def is_uri(text: str | bytes) -> bool:
    """Whether a name, or the content of a key's file, begins like such a URI."""
    start = text[: len(SCHEME)].lower()
    return (start if isinstance(start, str) else start.decode("latin-1")) == SCHEME


@dataclass(frozen=True, slots=True)
class KeyUri:
    """Where a key is. It holds no secret."""

    #: The shared library of the PKCS#11 token.
    module: str
    #: The attributes that select the PKCS#11 token, with their values.
    token: tuple[tuple[str, str], ...]
    #: The file whose first line is the PIN. Empty: a person is asked.
    pin_file: str
    #: The label and the id of the key. One of them may be empty.
    label: str
    id: bytes

    @classmethod
    def parse(cls, text: str) -> KeyUri:
        """Reads a URI. Raises `KeyUnreadable`, also for attributes that it would have to ignore."""
        if not is_uri(text):
            raise _refused(f"does not begin with {SCHEME}")
        if "pin-value" in text.lower():
            raise _refused("has pin-value, which others could read: put the PIN into a file")
        path, _, query = text[len(SCHEME) :].strip().partition("?")
        raw = _attributes(path.split(";"), _IN_PATH) | _attributes(query.split("&"), _IN_QUERY)
        key_id = raw.pop("id", b"")
        found = {name: value.decode(errors="replace") for name, value in raw.items()}
        if not all(value.isprintable() for value in found.values()):
            raise _refused("has a control character")
        pin_file = re.sub("^file:(//)?", "", found.get("pin-source", ""))
        if not found.get("module-path", "").startswith("/"):
            raise _refused("needs module-path, as an absolute path")
        if "pin-source" in found and not pin_file.startswith("/"):
            raise _refused("needs an absolute path in pin-source")
        if not (found.get("object") or key_id) or found.get("type", "private") != "private":
            raise _refused("must name a private key by object or id")
        token = tuple((name, found[name]) for name in _OF_TOKEN if name in found)
        if not token:  # Otherwise the PIN would be tried at whatever is plugged in.
            raise _refused("must name the PKCS#11 token")
        return cls(found["module-path"], token, pin_file, found.get("object", ""), key_id)

    @classmethod
    def for_service(cls, text: str) -> KeyUri:
        """Like `parse`, for a program that cannot ask for the PIN. Raises `KeyUnreadable`."""
        uri = cls.parse(text)
        if not uri.pin_file:
            raise _refused("needs pin-source, because a controller cannot ask for the PIN")
        return uri

    @property
    def name(self) -> str:
        """The URI without its query, for messages."""
        parts = [f"{name}={quote(value, safe='')}" for name, value in self.token]
        if self.label:
            parts.append(f"object={quote(self.label, safe='@')}")
        if self.id:
            parts.append("id=" + "".join(f"%{byte:02X}" for byte in self.id))
        return SCHEME + ";".join(parts)

    def __str__(self) -> str:
        pin = f"&pin-source=file:{quote(self.pin_file)}" if self.pin_file else ""
        return f"{self.name}?module-path={quote(self.module)}{pin}"

    def sibling(self, suffix: str) -> KeyUri:
        """The URI of another key beside this one: its label ends with "@" and `suffix`, in place of an earlier one."""
        stem = self.label.rsplit("@", 1)[0] or self.id.hex()
        return replace(self, label=f"{stem}@{suffix}", id=b"")


def _attributes(parts: list[str], known: tuple[str, ...]) -> dict[str, bytes]:
    found = {}
    for part in filter(None, parts):
        name, equals, value = part.partition("=")
        if not equals or name not in known or name in found:
            raise _refused(f"repeats an attribute, or has another one than {', '.join(known)}")
        found[name] = unquote_to_bytes(value.encode(errors="replace"))
    return found


def _refused(problem: str) -> KeyUnreadable:
    return KeyUnreadable(f"the PKCS#11 URI {problem}; write it in quotes, like {EXAMPLE}")
