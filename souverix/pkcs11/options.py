"""Command-line helpers for PKCS#11 key URIs."""

from collections.abc import Callable
from typing import Any

import click

from souverix.pkcs11.uri import KeyUri
from souverix.settings.options import option
from souverix.trust.errors import KeyUnreadable


def ask_pin(prompt: str) -> bytes:
    """Prompts for a PIN on the terminal."""
    pin: str = click.prompt(prompt, hide_input=True, err=True)
    return pin.encode()


def new_key_option(flag: str, key: str, *, for_service: bool = False) -> Callable[..., Any]:
    """Returns an option whose value is a `KeyUri` or None. `key` describes the key in the help text."""

    def parse(_context: object, _option: object, text: str | None) -> KeyUri | None:
        try:
            return None if text is None else (KeyUri.for_service if for_service else KeyUri.parse)(text)
        except KeyUnreadable as error:
            raise click.BadParameter(str(error)) from error

    return option(
        f"{flag} URI",
        f"Store {key} in a PKCS#11 token at this pkcs11: URI. The key is generated if it does not "
        "exist. Default: store it in a file.",
        callback=parse,
    )
