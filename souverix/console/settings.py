"""The configuration schema for a shared console. See `souverix.settings.declaration` for the conventions."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from souverix.inputs.toml import read_toml
from souverix.settings.addresses import Address, is_loopback, is_private_url, parse_host
from souverix.settings.declaration import Rule, at_least, from_table, max_entries


def _is_origin(url: str) -> bool:
    return is_private_url(url) and url.count("/") == 2


_NonEmptyString = Annotated[str, Rule("a non-empty string", bool)]


@dataclass(frozen=True, slots=True)
class ControllerSection:
    """The controller that the console connects to."""

    #: The address of each replica's listener for token-authenticated users (`listen.user_address`).
    addresses: Annotated[tuple[Address, ...], Rule("1 to 16 addresses", lambda addresses: 0 < len(addresses) <= 16)]
    #: PEM file with the trusted root CA certificates.
    ca: Path
    #: The DNS name to verify in the controller's certificate. Defaults to the host in its address.
    server_name: str = ""


@dataclass(frozen=True, slots=True)
class SignInSection:
    """The OpenID Connect (OIDC) provider that authenticates users."""

    #: The issuer URL. Must match the controllers' `access.oidc.issuer`.
    issuer: Annotated[str, Rule("an https:// URL, or an http:// URL on a loopback address", is_private_url)]
    #: The console's OIDC client ID. Must match the controller's `access.oidc.audience`.
    client_id: _NonEmptyString
    #: File that contains the OIDC client secret. Leave empty for a public client.
    client_secret_file: str = ""
    #: PEM file with the CA certificates for verifying the provider. Defaults to the system trust store.
    ca: str = ""
    #: Scopes to request in addition to `openid`. Some providers issue refresh tokens only with "offline_access", which
    #: prompts users for consent at every sign-in.
    scopes: Annotated[tuple[_NonEmptyString, ...], max_entries(16)] = ("profile",)


@dataclass(frozen=True, slots=True)
class TlsSection:
    """The TLS certificate served to browsers. A renewed certificate is reloaded automatically."""

    #: PEM file with the certificate chain.
    certificate: Path
    #: PEM file with the private key.
    key: Path


@dataclass(frozen=True, slots=True)
class ConsoleSettings:
    """Configuration for `souverix-console`."""

    #: The console's external URL, without a path. Register PUBLIC_URL/signed-in as a redirect URI with the OIDC
    #: provider.
    public_url: Annotated[str, Rule("a URL such as https://console.example.net, without a path", _is_origin)]
    controller: ControllerSection
    #: The listen address. Without `[tls]`, it must be a loopback address, for example behind a reverse proxy.
    listen: Address = "127.0.0.1:8443"
    #: The directory in which the console saves its CA pins, so that it rejects a replaced controller after a restart.
    state_dir: Path = Path("/var/lib/souverix-console")
    tls: TlsSection | None = None
    #: Without this section, users can sign in only with a certificate.
    sign_in: SignInSection | None = None
    #: The session lifetime, after which users must sign in again.
    session_s: Annotated[float, at_least(60, 7 * 86_400)] = 43_200.0


def load_settings(file: Path) -> ConsoleSettings:
    """Loads and validates a configuration file. Raises `ValueError` with the file name and the invalid setting."""
    try:
        settings = from_table(ConsoleSettings, read_toml(file))
        if settings.tls is None and not is_loopback(parse_host(settings.listen)):
            raise ValueError(
                f"listening on the non-loopback address {settings.listen} requires TLS; add [tls], or "
                "set listen to 127.0.0.1"
            )
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from error
    return settings
