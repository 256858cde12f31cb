"""PKCS#11 key URIs (RFC 7512). Errors never quote the URI, because it could accidentally contain a PIN."""

import re
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote_to_bytes

from souverix.trust.errors import KeyUnreadable

SCHEME = "pkcs11:"

EXAMPLE = "pkcs11:token=LABEL;object=LABEL?module-path=/FILE.so&pin-source=file:/FILE"

_TOKEN_ATTRIBUTES = ("token", "manufacturer", "model", "serial", "slot-id")
_PATH_ATTRIBUTES = (*_TOKEN_ATTRIBUTES, "object", "id", "type")
_QUERY_ATTRIBUTES = ("module-path", "pin-source")


def is_uri(text: str | bytes) -> bool:
    """Returns whether an argument or the contents of a key file start with the PKCS#11 URI scheme."""
    prefix = text[: len(SCHEME)].lower()
    return (prefix if isinstance(prefix, str) else prefix.decode("latin-1")) == SCHEME


@dataclass(frozen=True, slots=True)
class KeyUri:
    """The location of a key in a PKCS#11 token. Contains no secrets."""

    #: The path of the PKCS#11 module's shared library.
    module: str
    #: The (name, value) attributes that select the token.
    token: tuple[tuple[str, str], ...]
    #: The file whose first line is the PIN. If empty, the user is prompted.
    pin_file: str
    #: The key's label and ID. At least one is set.
    label: str
    id: bytes

    @classmethod
    def parse(cls, text: str) -> KeyUri:
        """Parses a URI. Raises `KeyUnreadable` if it is invalid or has unsupported attributes."""
        if not is_uri(text):
            raise _build_invalid_uri_error(f"must start with {SCHEME}")
        if "pin-value" in text.lower():
            raise _build_invalid_uri_error(
                "must not contain pin-value, which other users could read; use pin-source instead"
            )
        path, _, query = text[len(SCHEME) :].strip().partition("?")
        raw_attributes = _parse_attributes(path.split(";"), _PATH_ATTRIBUTES) | _parse_attributes(
            query.split("&"), _QUERY_ATTRIBUTES
        )
        key_id = raw_attributes.pop("id", b"")
        attributes = {name: value.decode(errors="replace") for name, value in raw_attributes.items()}
        if not all(value.isprintable() for value in attributes.values()):
            raise _build_invalid_uri_error("contains a control character")
        pin_file = re.sub("^file:(//)?", "", attributes.get("pin-source", ""))
        if not attributes.get("module-path", "").startswith("/"):
            raise _build_invalid_uri_error("requires an absolute path in module-path")
        if "pin-source" in attributes and not pin_file.startswith("/"):
            raise _build_invalid_uri_error("requires an absolute path in pin-source")
        if not (attributes.get("object") or key_id) or attributes.get("type", "private") != "private":
            raise _build_invalid_uri_error("must identify a private key by its `object` or `id` attribute")
        token = tuple((name, attributes[name]) for name in _TOKEN_ATTRIBUTES if name in attributes)
        if not token:  # Otherwise the PIN would be tried on whichever token is plugged in.
            raise _build_invalid_uri_error("must identify a token")
        return cls(attributes["module-path"], token, pin_file, attributes.get("object", ""), key_id)

    @classmethod
    def for_service(cls, text: str) -> KeyUri:
        """Like `parse`, but requires pin-source because a service cannot prompt. Raises `KeyUnreadable`."""
        uri = cls.parse(text)
        if not uri.pin_file:
            raise _build_invalid_uri_error("requires pin-source, because a controller cannot prompt for the PIN")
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
        pin_source = f"&pin-source=file:{quote(self.pin_file)}" if self.pin_file else ""
        return f"{self.name}?module-path={quote(self.module)}{pin_source}"

    def sibling(self, suffix: str) -> KeyUri:
        """Returns the URI of a related key in the same token, by adding or replacing an "@suffix" in the label."""
        stem = self.label.rsplit("@", 1)[0] or self.id.hex()
        return replace(self, label=f"{stem}@{suffix}", id=b"")


def _parse_attributes(parts: list[str], supported_names: tuple[str, ...]) -> dict[str, bytes]:
    attributes = {}
    for part in filter(None, parts):
        name, equals, value = part.partition("=")
        if not equals or name not in supported_names or name in attributes:
            raise _build_invalid_uri_error(
                f"has a duplicate or unsupported attribute (supported: {', '.join(supported_names)})"
            )
        attributes[name] = unquote_to_bytes(value.encode(errors="replace"))
    return attributes


def _build_invalid_uri_error(problem: str) -> KeyUnreadable:
    return KeyUnreadable(f"the PKCS#11 URI {problem}; expected format (quote it in the shell): {EXAMPLE}")
