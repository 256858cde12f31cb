"""The settings of a shared console: `souverix.settings.declaration` explains how they are declared."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from souverix.settings.addresses import Address, host_of, is_loopback, is_private_url
from souverix.settings.declaration import Rule, at_least, from_table, max_entries
from souverix.settings.toml_file import read_toml


def _is_origin(url: str) -> bool:
    return is_private_url(url) and url.count("/") == 2


_Filled = Annotated[str, Rule("text that is not empty", bool)]


@dataclass(frozen=True, slots=True)
class ControllerSection:
    """The controller whose fleet is shown."""

    #: Its listeners for people with tokens (`listen.user_address`): one for each replica.
    addresses: Annotated[
        tuple[Address, ...], Rule("1 to 16 addresses", lambda given: 0 < len(given) <= 16)
    ]
    #: PEM file with the trusted roots.
    ca: Path
    #: DNS name that the controller must prove. Empty: the host in its address.
    server_name: str = ""


@dataclass(frozen=True, slots=True)
class SignInSection:
    """The OpenID provider where people sign in."""

    #: URL of the provider, as in the controllers' `access.oidc.issuer`.
    issuer: Annotated[str, Rule("a URL https://…; on this host also http://…", is_private_url)]
    #: Id under which the provider knows this console. The controllers' `access.oidc.audience` must be the same.
    client_id: _Filled
    #: File with the secret that the provider issued for this id. Empty: there is none.
    client_secret_file: str = ""
    #: PEM file with the trusted roots for the provider. Empty: those of this host.
    ca: str = ""
    #: What is asked for besides `openid`. Some providers let sessions last longer only with "offline_access";
    #: with it, people are asked for their consent at each sign-in.
    scopes: Annotated[tuple[_Filled, ...], max_entries(16)] = ("profile",)


@dataclass(frozen=True, slots=True)
class TlsSection:
    """The certificate for browsers. It is read again when it was renewed."""

    #: PEM file with the certificate chain.
    certificate: Path
    #: PEM file with the private key.
    key: Path


@dataclass(frozen=True, slots=True)
class ConsoleSettings:
    """The process `souverix-console`."""

    #: Address of the console in browsers, without a path. The provider must allow PUBLIC_URL/signed-in.
    public_url: Annotated[
        str, Rule("a URL such as https://console.example.net, without a path", _is_origin)
    ]
    controller: ControllerSection
    #: Where it listens. Without `[tls]`, only on this host, for example behind a web server.
    listen: Address = "127.0.0.1:8443"
    tls: TlsSection | None = None
    #: Without this section, only people with a certificate can sign in.
    sign_in: SignInSection | None = None
    #: After this time, people sign in again.
    session_s: Annotated[float, at_least(60, 7 * 86_400)] = 43_200.0


def load_settings(file: Path) -> ConsoleSettings:
    """Reads the settings. Raises `ValueError`, which names the file and the setting."""
    try:
        settings = from_table(ConsoleSettings, read_toml(file))
        if settings.tls is None and not is_loopback(host_of(settings.listen)):
            raise ValueError(
                f"listen is {settings.listen}, which other hosts can reach: add [tls], or listen on 127.0.0.1"
            )
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from error
    return settings
