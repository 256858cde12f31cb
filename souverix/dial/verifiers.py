"""The interface through which a connection attempt learns which CA to trust."""

from collections.abc import Sequence
from typing import Any, Protocol


class TrustAnchor(Protocol):
    """What a TLS handshake verifies."""

    @property
    def pem(self) -> str:
        """The CA to trust."""

    @property
    def server_name(self) -> str:
        """The DNS name required in the server certificate."""


class ServerVerifier(Protocol):
    """Pins a server's CA, so that a connection does not trust every chain to the root."""

    def find_anchor(self) -> TrustAnchor | None:
        """Returns the server's last anchor, or None if its chain must be fetched."""

    def accepts(self, anchor: Any) -> bool:
        """Returns whether an anchor that this verifier returned is still trusted."""

    def verify(self, presented: Sequence[bytes], name: str) -> TrustAnchor:
        """Verifies and pins a DER chain for the expected `name`, on another thread. Raises to reject the server."""
