"""`souverix-node enroll` and `recover`: get a certificate, and do nothing else."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import click

from souverix.join.listener import Pinned
from souverix.join.token import MAX_FILE_CHARACTERS, find_token
from souverix.node.errors import SettingsInvalid, StateUnavailable
from souverix.node.link.addresses import AddressBook
from souverix.node.link.joining import enroll_into, pinned_roots, recover_in
from souverix.node.settings import (
    Settings,
    load_settings,
    split_addresses,
)
from souverix.node.storage.state_format import check_state_format
from souverix.settings.options import combined, option
from souverix.tpm.errors import TpmError
from souverix.trust.certificates import fingerprint as fingerprint_of
from souverix.trust.files import IDENTITY_FILE, TrustFiles

DEFAULT_WAIT_S = 3600.0
"""How long `enroll` waits for approval by default: enough to call an operator."""

DEFAULT_TIMEOUT_S = 60.0
"""How long `recover` tries by default."""


#: How a machine is told to use its TPM.
tpm_options = combined(
    option(
        "--tpm",
        "Make the keys in the TPM. A listed or approved TPM needs no token. An enrolled node moves its keys.",
    ),
    option(
        "--tpm-device PATH",
        "The same with this device, or this socket of swtpm. [the one in use, or /dev/tpmrm0]",
        type=click.Path(path_type=Path),
    ),
)

#: Where a machine gets its certificate, and where it keeps it.
_certificate_options = combined(
    option(
        "--config FILE",
        "Settings file of the agent. Its `node`, `enrollment` and `tls` are used where options are missing.",
        type=click.Path(path_type=Path),
    ),
    option(
        "--controller HOST:PORT[,…]",
        "Enrollment listeners of the domain's controller or of its relays, tried in turn.",
        "enrollment",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--tls DIR",
        "Directory for identity.pem and roots.pem, as `run --tls` takes it.",
        type=click.Path(file_okay=False),
    ),
)


@click.command()
@option("--node ID", "Id of this node, or of the relay's node.")
@_certificate_options
@option("--token TEXT", "The token. Others on this machine may see it in the list of processes.")
@option(
    "--token-file FILE",
    "File with the token and the root's fingerprint, as `souverixctl create token --out` writes it. - reads one line "
    "from standard input.",
    type=click.Path(path_type=Path, allow_dash=True),
)
@option("--root-fingerprint HEX", "SHA-256 of the root, as given with the token.")
@option(
    "--roots FILE",
    "In its place, PEM file of the trusted roots. Default: roots.pem in the directory, if it is there.",
    type=click.Path(path_type=Path),
)
@tpm_options
@option("--state-dir DIR", "With --tpm, for an enrolled node: the state directory of its agent.")
@option("--replace", "Put it in place of a certificate that is there.")
@option(
    "--wait SECONDS",
    "How long to wait for an answer and, if the token needs it, for approval.",
    "wait_s",
    type=click.FloatRange(min=0),
    default=DEFAULT_WAIT_S,
)
def enroll(
    config: Path | None,
    token: str | None,
    token_file: Path | None,
    root_fingerprint: str | None,
    roots: Path | None,
    tpm: bool,
    tpm_device: Path | None,
    replace: bool,
    wait_s: float,
    **options: Any,
) -> None:
    """Get a certificate with a token or a TPM, and do nothing else: for images, relays and tools. People use `join`.

    The private key is made here and never leaves this machine. The controller must prove that it is that of the token's
    domain, under the root that is named, before it is shown the token. If somebody must approve first, this waits;
    ended and run again with the same options it goes on.

    \b
    An operator creates the token and gives you both lines:
      souverixctl create token --node edge-7
    On the machine:
      souverix-node enroll --node edge-7 --controller 192.0.2.7:7444 --token-file token --root-fingerprint HEX --tls tls
      souverix-node run --node edge-7 --controller 192.0.2.7:7443 --tls tls --state-dir /var/lib/souverix-node
    Without a token, if the domain lists this machine's TPM:
      souverix-node enroll --tpm --controller 192.0.2.7:7444 --root-fingerprint HEX --tls tls
    With the Debian package, after /etc/souverix/node.toml was written:
      souverix-node enroll --config /etc/souverix/node.toml --token-file token
      systemctl enable --now souverix-node
    """
    settings, directory = _certificate_settings(config, options)
    if tpm or tpm_device:
        secret, of_token = _token(token, token_file) if token or token_file else ("", "")
        fingerprint, pinned = root_fingerprint or ("" if roots else of_token), None
        if fingerprint or roots:
            pinned = pinned_roots(directory, fingerprint, roots)
        use_tpm(tpm_device, settings, directory, pinned, secret, replace, wait_s)
        return
    if not settings.node:
        raise SettingsInvalid("which node is this? Add --node ID, or node in the file")
    if (directory / IDENTITY_FILE).exists() and not replace:
        raise SettingsInvalid(
            f"{directory / IDENTITY_FILE} is there: this machine has a certificate. Add --replace to enroll anew, "
            "or renew an expired one by souverix-node recover"
        )
    secret, token_fingerprint = _token(token, token_file)
    pinned = pinned_roots(
        directory, root_fingerprint or ("" if roots else token_fingerprint), roots
    )
    is_relay = bool(settings.listen)
    asyncio.run(
        enroll_into(directory, settings.enrollment, secret, settings.node, pinned, wait_s, is_relay)
    )


def use_tpm(
    device: Path | None,
    settings: Settings,
    directory: Path,
    pinned: Pinned | None,
    token: str,
    replace: bool,
    wait_s: float,
) -> None:
    """Gets a certificate for keys in a TPM, unless they work already, and neither `replace` nor `token` is given.

    An enrolled node stays the same node, unless both `replace` and `pinned` are given. Raises OperatorActionRequired,
    JoinRefused, JoinUnavailable, StateUnavailable, TrustError.
    """
    # Imported here, because the running agent has this module in its memory.
    from souverix.node.link.tpm_enrolling import enroll_by_tpm
    from souverix.tpm.device import DEFAULT_PATH

    paths = TrustFiles.in_directory(directory)
    own = paths.read() if paths.certificate.exists() and not (replace and pinned) else None
    if own and settings.node not in ("", own.identity.name):
        raise SettingsInvalid(
            f"this host has joined as {own.identity}, not as {settings.node}. Add --replace to give that up"
        )
    if (
        own
        and pinned
        and not {pinned.fingerprint, *map(fingerprint_of, pinned.roots)}
        & {*map(fingerprint_of, own.roots)}
    ):
        raise SettingsInvalid(
            f"this host has joined as {own.identity}, under another root. Add --replace to give that up"
        )
    device = device.absolute() if device else None
    if own and own.tpm_keys:
        in_use = own.tpm_keys.tpm.path
        device = device or in_use
        try:
            own.tpm_keys.check()
        except TpmError as error:
            click.echo(str(error), err=True)
        else:
            if device == in_use and not (replace or token):
                click.echo(f"{own.identity.name} has its keys in the TPM already")
                return
    device = device or DEFAULT_PATH
    if not device.exists():
        raise StateUnavailable(
            f"there is no TPM at {device}: enable it in the firmware, or name it with --tpm-device"
        )
    trust = own or pinned or pinned_roots(directory, "", None)
    asyncio.run(enroll_by_tpm(device, settings, paths, trust, token, wait_s))


@click.command()
@_certificate_options
@option(
    "--timeout SECONDS",
    "How long to try.",
    "timeout_s",
    type=click.FloatRange(min=0),
    default=DEFAULT_TIMEOUT_S,
)
@option(
    "--state-dir DIR", "The agent's state directory, with the key that its controller has pinned."
)
@option(
    "--root-fingerprint HEX",
    "After a theft of the root: SHA-256 of the new one, which is then trusted in place of the old.",
    default="",
)
def recover(config: Path | None, timeout_s: float, root_fingerprint: str, **options: Any) -> None:
    """Replace a certificate that expired, or whose authority or root was replaced, while this machine was offline.

    The old key proves the identity; if the authority is withdrawn, the agent's key must do so, too. This works for 90
    days after the expiry, unless the controller is set otherwise.
    `run --enrollment` does this by itself.

    \b
      souverix-node recover --controller 192.0.2.7:7444 --tls tls
    """
    settings, directory = _certificate_settings(config, options)
    if root_fingerprint:
        root_fingerprint = pinned_roots(directory, root_fingerprint, None).fingerprint
    addresses = AddressBook(settings).enrollment
    asyncio.run(recover_in(directory, addresses, timeout_s, settings.state_dir, root_fingerprint))


def _certificate_settings(config: Path | None, options: dict[str, Any]) -> tuple[Settings, Path]:
    """Returns the settings that a certificate needs, and the directory for it. Raises SettingsInvalid."""
    settings = load_settings(config, options)
    if not settings.enrollment:
        raise SettingsInvalid(
            "no controller is named: add --controller HOST:PORT, or enrollment in the file"
        )
    directory = settings.tls.certificate.parent if settings.tls else None
    if directory is None or settings.tls != TrustFiles.in_directory(directory):
        raise SettingsInvalid(
            "where is the certificate kept? Add --tls DIR, or a directory as tls in the file"
        )
    if settings.state_dir:
        check_state_format(Path(settings.state_dir))
    return settings, directory


def _token(text: str | None, file: Path | None) -> tuple[str, str]:
    """Returns the token, and the root's fingerprint if the file has it. Raises SettingsInvalid."""
    if (text is None) == (file is None):
        raise SettingsInvalid("the token is given by --token-file, or by --token")
    try:
        if text is None and str(file) == "-":
            text = sys.stdin.readline(MAX_FILE_CHARACTERS)
        elif text is None:
            with open(str(file), encoding="ascii") as opened:
                text = opened.read(MAX_FILE_CHARACTERS)
    except (OSError, UnicodeDecodeError) as error:
        raise SettingsInvalid(f"{file} cannot be read: {error}") from error
    if full := find_token(text):
        return full.secret, full.details.root_sha256.hex()
    secret, root_fingerprint = [*text.split(), "", ""][:2]
    return secret, root_fingerprint
