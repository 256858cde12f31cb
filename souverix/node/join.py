"""The `souverix-node join` command, which obtains a certificate, writes the configuration and starts the agent."""

import asyncio
import contextlib
import ipaddress
import json
import socket
import stat
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, BinaryIO

import click

from souverix.agent.v1.join_pb2 import JoinTokenDetails
from souverix.files import write_durably
from souverix.inputs.text import decode_text
from souverix.inputs.toml import read_toml
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.listener import PinnedRoots
from souverix.join.service import SETTINGS_DIRECTORY, is_systemd_managed, start_service
from souverix.join.token import Token, read_token_options, token_options
from souverix.node.enroll import ensure_tpm_certificate, tpm_options
from souverix.node.errors import SettingsInvalid
from souverix.node.link.joining import enroll_into_directory, find_own_controller, load_pinned_roots
from souverix.node.settings import load_settings
from souverix.node.status import is_running, link_status
from souverix.node.storage.state_format import check_state_format
from souverix.node.updates.pin_files import pins_file_path
from souverix.settings.addresses import split_addresses
from souverix.settings.applications import UPDATERS
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option
from souverix.trust.certificates import fingerprint
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.root_ca_rotation import must_renew
from souverix.typed_values import ID
from souverix.v1 import enrollment_pb2

# Imported lazily to reduce the running agent's memory usage.
lazy from souverix.node.diagnosis.check import check_host
lazy from souverix.trust.evidence.pins import read_pins

UNIT = "souverix-node"
UPDATES_UNIT = "souverix-updates"

#: Timeout and poll interval in seconds while waiting for the new agent to connect to its controller.
LINK_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.5

#: The names of the loopback addresses, which a host without a name of its own reports.
_PLACEHOLDER_HOST_NAMES = ("localhost", "localhost4", "localhost6", "ip6-localhost")


@click.command("join", cls=StrictCommand, short_help="Join this host as a node, using a token or its TPM.")
@token_options
@tpm_options
@option("--root-fingerprint HEX", "SHA-256 fingerprint of the root CA, for --tpm without a token.", default="")
@option(
    "--node ID", "Node ID. [default: from the token, else the host name; with --tpm, the ID registered for the TPM]"
)
@option(
    "--controller HOST:PORT[,…]",
    "Controller or relay addresses for the agent to connect to. [default: from the token]",
    "controllers",
    multiple=True,
    callback=split_addresses,
)
@option(
    "--enrollment HOST:PORT[,…]",
    "Enrollment listener addresses of the controller or a relay. [default: from the token]",
    multiple=True,
    callback=split_addresses,
)
@option(
    "--config FILE",
    "Agent configuration file. Missing settings are added, and existing settings are preserved.",
    type=click.Path(path_type=Path, dir_okay=False),
    default=str(SETTINGS_DIRECTORY / "node.toml"),
)
@option(
    "--state-dir DIR",
    "Agent state directory.",
    type=click.Path(path_type=Path, file_okay=False, resolve_path=True),
    default="/var/lib/souverix-node",
)
@option(
    "--pins FILE",
    "File of trusted release signers, copied next to the configuration file. [default: accept any release]",
    type=click.Path(path_type=Path, dir_okay=False),
)
@option(
    "--allow-updater NAME",
    f"Allow policies to add applications with this updater: {', '.join(UPDATERS)}. Repeatable. [default: none]",
    "updaters",
    type=click.Choice(UPDATERS),
    multiple=True,
)
@option("--replace", "Replace an existing certificate.")
@option("--no-start", "Do not start the service.")
@option(
    "--wait SECONDS",
    "How long to wait for a response, including approval if the token requires it.",
    "wait_s",
    type=click.FloatRange(min=0),
    default=600.0,
)
def join(
    token: str,
    token_file: BinaryIO | None,
    config: Path,
    state_dir: Path,
    pins: Path | None,
    tpm: bool,
    tpm_device: Path | None,
    root_fingerprint: str,
    replace: bool,
    no_start: bool,
    wait_s: float,
    **options: Any,
) -> None:
    """Join this host to a domain as a node, using TOKEN or a registered TPM, and start the agent.

    The private key is generated locally and never leaves this host. The token is sent only after the controller's
    identity has been verified. If the command is interrupted, run it again.

    \b
    An administrator creates the token:
      souverixctl create token zone-1 --node edge-7 --out edge-7.token
    On the new host:
      souverix-node join --token-file edge-7.token
    Without a token, if this host's TPM is registered (`souverixctl get join-command` prints the command):
      souverix-node join --tpm --controller 192.0.2.7:7443 --enrollment 192.0.2.7:7444 --root-fingerprint HEX
    Switch an existing node to TPM keys:
      souverix-node join --tpm
    """
    uses_tpm, join_token = tpm or tpm_device is not None, None
    if token or token_file or not uses_tpm:
        join_token = read_token_options(token, token_file)
        join_token.require_kind(enrollment_pb2.ENROLLMENT_KIND_NODE)
        if root_fingerprint:
            raise click.UsageError(
                "--root-fingerprint cannot be used with a token, which already contains the fingerprint"
            )
    new_settings = _find_missing_settings(config, join_token, state_dir, options)
    if new_settings.get("node") == "":
        if uses_tpm:
            # Use the ID in the certificate, because hosts cloned from one image share a host name.
            del new_settings["node"]
        else:
            new_settings["node"] = _derive_node_id(socket.gethostname())
    required_settings = () if join_token else ("controllers", "enrollment")
    settings = load_settings(config if config.exists() else None, new_settings, *required_settings)
    files = settings.tls
    if files is None or files != TrustFiles.in_directory(files.certificate.parent):
        raise SettingsInvalid(f"{config}: `tls` must be a directory")
    check_state_format(Path(settings.state_dir))
    check_host(settings)
    pinned_signers = _read_pins(pins) if pins else None
    try:
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        config.parent.mkdir(parents=True, exist_ok=True)
        directory = files.certificate.parent
        if join_token is None:
            root = load_pinned_roots(directory, root_fingerprint, None) if root_fingerprint else None
            ensure_tpm_certificate(tpm_device, settings, directory, root, "", replace, wait_s)
        elif uses_tpm:
            ensure_tpm_certificate(
                tpm_device, settings, directory, PinnedRoots.from_token(join_token), join_token.secret, replace, wait_s
            )
        elif replace or not _has_joined(files, join_token, settings.node, settings.enrollment):
            pinned_roots = PinnedRoots.from_token(join_token)
            asyncio.run(
                enroll_into_directory(
                    directory, settings.enrollment, join_token.secret, settings.node, pinned_roots, wait_s
                )
            )
        if pinned_signers is not None:
            write_durably(pins_file_path(config), pinned_signers)
            pins_file_path(config).chmod(0o644)
        _add_settings(config, new_settings)
    except OSError as error:
        raise SettingsInvalid(f"cannot write {error.filename}: {error.strerror}") from error
    if no_start or not start_service(UNIT, config, restart=True):
        if not new_settings and is_running(Path(settings.state_dir)):
            click.echo("the agent is already running")
            return
        click.echo(f"start the agent with: souverix-node run --config {config}")
        if settings.use_updater_service:
            click.echo(f"start the updater service with: systemctl enable --now {UPDATES_UNIT}")
        return
    if options["updaters"] and settings.use_updater_service:
        start_service(UPDATES_UNIT, config, restart=True)
    _wait_until_linked(state_dir)
    click.echo(f"{UNIT} is running and connected to its controller")


def _read_pins(file: Path) -> bytes:
    """Validates a pins file and returns its content. Raises SettingsInvalid."""
    try:
        text = file.read_bytes()
        read_pins(text)
    except (OSError, ValueError) as error:
        raise SettingsInvalid(f"cannot load signer pins from {file}: {error}") from error
    return text


def _find_missing_settings(
    config: Path, token: Token | None, state_dir: Path, options: dict[str, Any]
) -> dict[str, Any]:
    """Returns the settings to add to the configuration file. `node` is empty if no option or token names the node.

    Raises SettingsInvalid if the file conflicts with an option or the token.
    """
    try:
        existing_settings = read_toml(config) if config.exists() else {}
    except ValueError as error:
        raise SettingsInvalid(f"{config}: {error}") from error
    details = token.details if token else JoinTokenDetails()
    requested_settings = {
        "node": options["node"] or details.name,
        "controllers": list(options["controllers"]),
        "enrollment": list(options["enrollment"]),
    }
    for name, value in requested_settings.items():
        if value and existing_settings.get(name, value) != value:
            raise SettingsInvalid(
                f"{config} sets {name} = {existing_settings[name]}, which conflicts with {value}; remove the "
                "setting from the file"
            )
    defaults: dict[str, Any] = {
        "node": "",
        "controllers": list(details.addresses),
        "enrollment": list(details.enrollment_addresses),
        "state_dir": str(state_dir),
        "tls": str(state_dir / "tls"),
    }
    if updaters := list(options["updaters"]):
        defaults["applications"] = {"updaters": updaters}
        match existing_settings.get("applications", defaults["applications"]):
            case {"updaters": allowed} if allowed == updaters:
                pass
            case _:
                raise SettingsInvalid(
                    f"--allow-updater conflicts with [applications] in {config}; list the updaters in "
                    "that section instead"
                )
        # The agent's own systemd unit is not permitted to install software.
        if is_systemd_managed(config):
            defaults["use_updater_service"] = True
    return {
        name: requested_settings.get(name) or value for name, value in defaults.items() if name not in existing_settings
    }


def _derive_node_id(host_name: str) -> str:
    """Returns the short host name as a node ID. Raises SettingsInvalid if it is invalid or does not name this host."""
    node = host_name.partition(".")[0].lower()
    problem = ID.find_problem(node)
    if node in _PLACEHOLDER_HOST_NAMES:
        problem = "every host has that name"
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host_name)
        problem = "it is an IP address"
    if problem:
        raise SettingsInvalid(f"cannot name the node after the host name {host_name!r}: {problem}; pass --node ID")
    return node


def _has_joined(files: TrustFiles, token: Token, node: str, enrollment_addresses: Sequence[str]) -> bool:
    """Returns whether the host already has a usable certificate. Raises SettingsInvalid if it is for another
    identity.
    """
    if not files.certificate.exists():
        return False
    credentials, pinned_roots = files.read(), PinnedRoots.from_token(token)
    is_same_federation = pinned_roots.fingerprint in map(fingerprint, credentials.roots)
    if not is_same_federation or (credentials.path, credentials.identity.name) != (pinned_roots.path, node):
        raise SettingsInvalid(
            f"this host has already joined as {credentials.identity}, but the token is for another node, "
            "domain or federation; pass --replace to discard the existing certificate"
        )
    if _is_ca_rotated_out(credentials, enrollment_addresses):
        click.echo(
            f"the CA that issued {node}'s certificate has been rotated out; requesting a new certificate with the token"
        )
        return False
    click.echo(f"{node} already has a certificate; pass --replace to get a new one")
    return True


def _is_ca_rotated_out(credentials: Credentials, enrollment_addresses: Sequence[str]) -> bool:
    """Returns whether the certificate's issuing CA has been rotated out. Returns False if the controller is
    unreachable.
    """
    try:
        return must_renew(credentials, asyncio.run(find_own_controller(enrollment_addresses, credentials)).bundle)
    except JoinRejected, JoinUnavailable:
        return False  # The agent reports connection problems when it starts.


def _add_settings(config: Path, missing_settings: dict[str, Any]) -> None:
    """Prepends settings to the file, because appended keys could fall into a TOML table. Raises `OSError`."""
    if missing_settings:
        dotted_settings = dict(missing_settings)
        dotted_settings |= {
            f"applications.{key}": setting for key, setting in dotted_settings.pop("applications", {}).items()
        }
        lines = (f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in dotted_settings.items())
        text = "# Written by souverix-node join.\n" + "".join(lines)
        if config.exists():
            text += "\n" + decode_text(config.read_bytes())
        is_private = config.exists() and not config.stat().st_mode & stat.S_IROTH
        write_durably(config, text.encode(), private=is_private)


def _wait_until_linked(state_dir: Path) -> None:
    """Waits for the agent to connect to its controller. Raises JoinUnavailable on timeout."""
    deadline_s = time.monotonic() + LINK_TIMEOUT_S
    while not (link := link_status(state_dir)).is_healthy:
        if time.monotonic() > deadline_s:
            raise JoinUnavailable(
                f"this host has joined and {UNIT} was started, but it has not connected: "
                f"{link.message}. Run `souverix-node doctor` to diagnose"
            )
        time.sleep(POLL_INTERVAL_S)
