"""The `souverix-node enroll` and `recover` commands, which obtain a certificate without starting the agent."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import click

from souverix.inputs.secrets import decode_token
from souverix.inputs.text import InputError
from souverix.join.listener import PinnedRoots
from souverix.join.token import MAX_FILE_BYTES, find_token
from souverix.node.errors import SettingsInvalid, StateUnavailable
from souverix.node.link.addresses import AddressBook
from souverix.node.link.joining import enroll_into_directory, load_pinned_roots, recover_in_directory
from souverix.node.settings import Settings, load_settings
from souverix.node.storage.state_format import check_state_format
from souverix.node.storage.statedir import check_stored_owner
from souverix.settings.addresses import split_addresses
from souverix.settings.commands import StrictCommand
from souverix.settings.options import combined, option
from souverix.tpm.errors import TpmError
from souverix.trust.certificates import fingerprint as fingerprint_of
from souverix.trust.files import IDENTITY_FILE, TrustFiles

# Imported lazily to reduce the running agent's memory usage.
lazy from souverix.node.link.tpm_enrollment import enroll_by_tpm
lazy from souverix.tpm.device import DEFAULT_PATH

DEFAULT_WAIT_S = 3600.0
"""Default time that `enroll` waits for approval, long enough to contact an operator."""

DEFAULT_TIMEOUT_S = 60.0
"""Default time that `recover` keeps retrying."""


#: Options for storing keys in a TPM.
tpm_options = combined(
    option(
        "--tpm",
        "Generate the keys in the TPM. A registered or approved TPM needs no token. An enrolled node "
        "switches to TPM keys.",
    ),
    option(
        "--tpm-device PATH",
        "Like --tpm, with a specific TPM device or swtpm socket. [default: the device in use, or /dev/tpmrm0]",
        type=click.Path(path_type=Path),
    ),
)

#: Options that specify where to request the certificate and where to store it.
_certificate_options = combined(
    option(
        "--config FILE",
        "Agent configuration file. Its `node`, `enrollment` and `tls` settings provide defaults for the options.",
        type=click.Path(path_type=Path),
    ),
    option(
        "--controller HOST:PORT[,…]",
        "Enrollment listener addresses of the domain's controller or relays, tried in order.",
        "enrollment",
        multiple=True,
        callback=split_addresses,
    ),
    option(
        "--tls DIR",
        "Directory for identity.pem and roots.pem. Pass the same directory to `run --tls`.",
        type=click.Path(file_okay=False),
    ),
)


@click.command(cls=StrictCommand)
@option("--node ID", "ID of this node or relay.")
@_certificate_options
@option("--token TEXT", "Join token. Other local users can see it in the process list.")
@option(
    "--token-file FILE",
    "Token file written by `souverixctl create token --out`, which includes the root CA fingerprint. "
    "Use - to read one line from standard input.",
    type=click.Path(path_type=Path, allow_dash=True),
)
@option("--root-fingerprint HEX", "SHA-256 fingerprint of the root CA, as provided with the token.")
@option(
    "--roots FILE",
    "PEM file of trusted root CAs, instead of a fingerprint. [default: roots.pem in the --tls directory, if present]",
    type=click.Path(path_type=Path),
)
@tpm_options
@option("--state-dir DIR", "Agent state directory. Used with --tpm on a node that is already enrolled.")
@option("--replace", "Replace an existing certificate.")
@option(
    "--wait SECONDS",
    "How long to wait for a response, including approval if the token requires it.",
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
    """Get a certificate with a token or TPM, without configuring or starting the agent.

    Use this command for images, relays and automation. To set up a node interactively, use `join`.

    The private key is generated locally and never leaves this machine. The token is sent only after the controller has
    been verified against the root CA and the token's domain. If the enrollment requires approval, the command waits. If
    it is interrupted, run it again with the same options to resume.

    \b
    An operator creates the token and sends it to you:
      souverixctl create token --node edge-7
    On the machine:
      souverix-node enroll --node edge-7 --controller 192.0.2.7:7444 --token-file token --root-fingerprint HEX --tls tls
      souverix-node run --node edge-7 --controller 192.0.2.7:7443 --tls tls --state-dir /var/lib/souverix-node
    Without a token, if this machine's TPM is registered in the domain:
      souverix-node enroll --tpm --controller 192.0.2.7:7444 --root-fingerprint HEX --tls tls
    With the Debian package, after writing /etc/souverix/node.toml:
      souverix-node enroll --config /etc/souverix/node.toml --token-file token
      systemctl enable --now souverix-node
    """
    settings, directory = _load_certificate_settings(config, options)
    if settings.state_dir and settings.node:
        check_stored_owner(Path(settings.state_dir), settings.node)
    if tpm or tpm_device:
        secret, token_pins = _read_token(token, token_file) if token or token_file else ("", PinnedRoots())
        fingerprint, pinned_roots = root_fingerprint or ("" if roots else token_pins.fingerprint), None
        if fingerprint or roots:
            pinned_roots = load_pinned_roots(directory, fingerprint, roots, token_pins.cas)
        ensure_tpm_certificate(tpm_device, settings, directory, pinned_roots, secret, replace, wait_s)
        return
    if not settings.node:
        raise SettingsInvalid("a node ID is required; pass --node ID or set `node` in the configuration file")
    if (directory / IDENTITY_FILE).exists() and not replace:
        raise SettingsInvalid(
            f"certificate {directory / IDENTITY_FILE} already exists; pass --replace to enroll again, "
            "or run `souverix-node recover` to renew an expired certificate"
        )
    secret, token_pins = _read_token(token, token_file)
    pinned_roots = load_pinned_roots(
        directory, root_fingerprint or ("" if roots else token_pins.fingerprint), roots, token_pins.cas
    )
    is_relay = bool(settings.listen)
    asyncio.run(
        enroll_into_directory(directory, settings.enrollment, secret, settings.node, pinned_roots, wait_s, is_relay)
    )


def ensure_tpm_certificate(
    device: Path | None,
    settings: Settings,
    directory: Path,
    pinned_roots: PinnedRoots | None,
    token: str,
    replace: bool,
    wait_s: float,
) -> None:
    """Obtains a certificate for TPM keys.

    Does nothing if the node already has working keys in that TPM, unless `replace` or `token` is given. An enrolled
    node keeps its identity, unless both `replace` and `pinned_roots` are given.

    Raises OperatorActionRequired, JoinRejected, JoinUnavailable, StateUnavailable, TrustError.
    """
    paths = TrustFiles.in_directory(directory)
    credentials = paths.read() if paths.certificate.exists() and not (replace and pinned_roots) else None
    if credentials and settings.node not in ("", credentials.identity.name):
        raise SettingsInvalid(
            f"this host has already joined as {credentials.identity}, not as {settings.node}; pass --replace "
            "to discard that identity"
        )
    if (
        credentials
        and pinned_roots
        and not {pinned_roots.fingerprint, *map(fingerprint_of, pinned_roots.roots)}
        & {*map(fingerprint_of, credentials.roots)}
    ):
        raise SettingsInvalid(
            f"this host has already joined as {credentials.identity} under a different root CA; pass "
            "--replace to discard that identity"
        )
    if credentials and settings.state_dir:
        check_stored_owner(Path(settings.state_dir), credentials.identity.name)
    device = device.absolute() if device else None
    if credentials and credentials.tpm_keys:
        current_device = credentials.tpm_keys.tpm.path
        device = device or current_device
        try:
            credentials.tpm_keys.check()
        except TpmError as error:
            click.echo(str(error), err=True)
        else:
            if device == current_device and not (replace or token):
                click.echo(f"{credentials.identity.name} already uses TPM keys")
                return
    device = device or DEFAULT_PATH
    if not device.exists():
        raise StateUnavailable(
            f"no TPM found at {device}; enable the TPM in the firmware or specify its path with --tpm-device"
        )
    if credentials and pinned_roots:
        credentials.pins.merge(pinned_roots.cas)
    trust = credentials or pinned_roots or load_pinned_roots(directory, "", None)
    asyncio.run(enroll_by_tpm(device, settings, paths, trust, token, wait_s))


@click.command(cls=StrictCommand)
@_certificate_options
@option(
    "--timeout SECONDS",
    "How long to keep retrying.",
    "timeout_s",
    type=click.FloatRange(min=0),
    default=DEFAULT_TIMEOUT_S,
)
@option("--state-dir DIR", "Agent state directory, which contains the agent key that the controller has pinned.")
@option(
    "--root-fingerprint HEX",
    "SHA-256 fingerprint of a new root CA to trust instead of the old one. Use after a root CA compromise.",
    default="",
)
def recover(config: Path | None, timeout_s: float, root_fingerprint: str, **options: Any) -> None:
    """Replace a certificate that expired, or whose CA was replaced, while this machine was offline.

    The machine authenticates with its old private key. If the issuing CA has been withdrawn, the agent key is also
    required. By default, the controller allows recovery for 90 days after expiry. An agent started with `run
    --enrollment` recovers automatically.

    \b
      souverix-node recover --controller 192.0.2.7:7444 --tls tls
    """
    settings, directory = _load_certificate_settings(config, options)
    if root_fingerprint:
        root_fingerprint = load_pinned_roots(directory, root_fingerprint, None).fingerprint
    addresses = AddressBook(settings).enrollment
    asyncio.run(recover_in_directory(directory, addresses, timeout_s, settings.state_dir, root_fingerprint))


def _load_certificate_settings(config: Path | None, options: dict[str, Any]) -> tuple[Settings, Path]:
    """Loads the enrollment settings and returns them with the certificate directory. Raises SettingsInvalid."""
    settings = load_settings(config, options)
    if not settings.enrollment:
        raise SettingsInvalid(
            "an enrollment address is required; pass --controller HOST:PORT or set `enrollment` in "
            "the configuration file"
        )
    directory = settings.tls.certificate.parent if settings.tls else None
    if directory is None or settings.tls != TrustFiles.in_directory(directory):
        raise SettingsInvalid(
            "a certificate directory is required; pass --tls DIR or set `tls` to a directory in the configuration file"
        )
    if settings.state_dir:
        check_state_format(Path(settings.state_dir))
    return settings, directory


def _read_token(text: str | None, file: Path | None) -> tuple[str, PinnedRoots]:
    """Returns the token secret and its pins, which are empty if absent. Raises SettingsInvalid."""
    if (text is None) == (file is None):
        raise SettingsInvalid("specify exactly one of --token-file and --token")
    try:
        if text is None and str(file) == "-":
            text = decode_token(sys.stdin.buffer.readline(MAX_FILE_BYTES))
        elif text is None:
            with open(str(file), "rb") as stream:
                text = decode_token(stream.read(MAX_FILE_BYTES))
    except (OSError, InputError) as error:
        raise SettingsInvalid(f"cannot read {file}: {error}") from error
    if full_token := find_token(text):
        return full_token.secret, PinnedRoots.from_token(full_token)
    secret, root_fingerprint = [*text.split(), "", ""][:2]
    return secret, PinnedRoots(fingerprint=root_fingerprint)
