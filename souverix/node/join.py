"""`souverix-node join`: gets this host's certificate, completes its settings, and starts the agent."""

from __future__ import annotations

import asyncio
import json
import socket
import stat
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TextIO

import click

from souverix.agent.v1.join_pb2 import JoinTokenDetails
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.listener import Pinned
from souverix.join.service import SETTINGS_DIRECTORY, is_service, start_service
from souverix.join.token import Token, given_token, token_options
from souverix.node.enroll import tpm_options, use_tpm
from souverix.node.errors import SettingsInvalid
from souverix.node.link.joining import enroll_into, own_controller, pinned_roots
from souverix.node.settings import load_settings, split_addresses
from souverix.node.status import is_running, link_status
from souverix.node.storage.state_format import check_state_format
from souverix.node.updates.pin_files import pins_file_of
from souverix.settings.applications import UPDATERS
from souverix.settings.options import option
from souverix.settings.toml_file import read_toml
from souverix.trust.certificates import fingerprint
from souverix.trust.durable_files import write_durably
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.succession import must_renew
from souverix.v1 import enrollment_pb2

UNIT = "souverix-node"
UPDATES_UNIT = "souverix-updates"

#: How long the started agent has to reach its controller, and the pause between two looks, in seconds.
LINK_TIMEOUT_S = 60.0
PAUSE_S = 0.5


@click.command("join", short_help="Make this host a node, with a token or its TPM.")
@token_options
@tpm_options
@option("--root-fingerprint HEX", "With --tpm and no token: SHA-256 of the root.", default="")
@option(
    "--node ID", "Id of this node. [the token's, or else the host's name; with --tpm, the list's]"
)
@option(
    "--controller HOST:PORT[,…]",
    "Where the agent dials, such as a relay. [the addresses in the token]",
    "controllers",
    multiple=True,
    callback=split_addresses,
)
@option(
    "--enrollment HOST:PORT[,…]",
    "Enrollment listeners, such as a relay's. [those in the token]",
    multiple=True,
    callback=split_addresses,
)
@option(
    "--config FILE",
    "Settings of the agent. What is missing there is added; the rest stays.",
    type=click.Path(path_type=Path, dir_okay=False),
    default=str(SETTINGS_DIRECTORY / "node.toml"),
)
@option(
    "--state-dir DIR",
    "The state directory of the agent.",
    type=click.Path(path_type=Path, file_okay=False, resolve_path=True),
    default="/var/lib/souverix-node",
)
@option(
    "--pins FILE",
    "The signers whose releases this node installs. The file is copied beside the settings. [it installs any release]",
    type=click.Path(path_type=Path, dir_okay=False),
)
@option(
    "--allow-updater NAME",
    f"Let policies add applications with this updater: {', '.join(UPDATERS)}. Repeatable. [they add none]",
    "updaters",
    type=click.Choice(UPDATERS),
    multiple=True,
)
@option("--replace", "Get a new certificate, although there is one.")
@option("--no-start", "Do not start the service.")
@option(
    "--wait SECONDS",
    "How long to wait for an answer and, if the token needs it, for approval.",
    "wait_s",
    type=click.FloatRange(min=0),
    default=600.0,
)
def join(
    token: str,
    token_file: TextIO | None,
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
    """Make this host a node of the domain that TOKEN names, or that knows its TPM, and start its agent.

    The private key is made here, and never leaves this host. The controller must prove its identity before it gets the
    token. If the command was interrupted, repeat it.

    \b
    An administrator makes the token:
      souverixctl create token zone-1 --node edge-7 --out edge-7.token
    On the new host:
      souverix-node join --token-file edge-7.token
    Without a token, if the domain lists this host's TPM (`souverixctl get join-command` prints the line):
      souverix-node join --tpm --controller 192.0.2.7:7443 --enrollment 192.0.2.7:7444 --root-fingerprint HEX
    Move the keys of a node into its TPM:
      souverix-node join --tpm
    """
    uses_tpm, given = tpm or tpm_device is not None, None
    if token or token_file or not uses_tpm:
        given = given_token(token, token_file)
        given.require(enrollment_pb2.ENROLLMENT_KIND_NODE)
        if root_fingerprint:
            raise click.UsageError("the token names the root: leave out --root-fingerprint")
    missing = _missing_settings(config, given, state_dir, options)
    if uses_tpm and not (options["node"] or (given and given.details.name)):
        missing.pop(
            "node", None
        )  # The certificate will name it. Hosts of one image have the same name.
    required = () if given else ("controllers", "enrollment")
    settings = load_settings(config if config.exists() else None, missing, *required)
    files = settings.tls
    if files is None or files != TrustFiles.in_directory(files.certificate.parent):
        raise SettingsInvalid(f"{config}: tls must name a directory")
    check_state_format(Path(settings.state_dir))
    pinned_signers = _read_pins(pins) if pins else None
    try:
        state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        config.parent.mkdir(parents=True, exist_ok=True)
        directory = files.certificate.parent
        if given is None:
            root = pinned_roots(directory, root_fingerprint, None) if root_fingerprint else None
            use_tpm(tpm_device, settings, directory, root, "", replace, wait_s)
        elif uses_tpm:
            use_tpm(
                tpm_device, settings, directory, Pinned.by(given), given.secret, replace, wait_s
            )
        elif replace or not _has_joined(files, given, settings.node, settings.enrollment):
            pinned = Pinned.by(given)
            asyncio.run(
                enroll_into(
                    directory, settings.enrollment, given.secret, settings.node, pinned, wait_s
                )
            )
        if pinned_signers is not None:
            write_durably(pins_file_of(config), pinned_signers)
            pins_file_of(config).chmod(0o644)
        _add_settings(config, missing)
    except OSError as error:
        raise SettingsInvalid(f"{error.filename} cannot be written: {error.strerror}") from error
    if no_start or not start_service(UNIT, config, restart=True):
        if not missing and is_running(Path(settings.state_dir)):
            click.echo("its agent runs already")
            return
        click.echo(f"start the agent with: souverix-node run --config {config}")
        if settings.use_updater_service:
            click.echo(f"and its updates with: systemctl enable --now {UPDATES_UNIT}")
        return
    if options["updaters"] and settings.use_updater_service:
        start_service(UPDATES_UNIT, config, restart=True)
    _wait_until_linked(state_dir)
    click.echo(f"{UNIT} runs, and has reached its controller")


def _read_pins(file: Path) -> bytes:
    """Returns the content of a file with usable pins. Raises SettingsInvalid."""
    # Imported here, because the running agent has this module in its memory.
    from souverix.trust.evidence.pins import read_pins

    try:
        text = file.read_bytes()
        read_pins(text)
    except (OSError, ValueError) as error:
        raise SettingsInvalid(f"{file} holds no usable pins: {error}") from error
    return text


def _missing_settings(
    config: Path, token: Token | None, state_dir: Path, options: dict[str, Any]
) -> dict[str, Any]:
    """Returns the settings that the file lacks. Raises SettingsInvalid if it contradicts an option, or the token."""
    try:
        present = read_toml(config) if config.exists() else {}
    except ValueError as error:
        raise SettingsInvalid(f"{config} {error}") from error
    details = token.details if token else JoinTokenDetails()
    stated = {
        "node": options["node"] or details.name,
        "controllers": list(options["controllers"]),
        "enrollment": list(options["enrollment"]),
    }
    for name, value in stated.items():
        if value and present.get(name, value) != value:
            raise SettingsInvalid(
                f"{config} has {name} = {present[name]}, not {value}: remove that"
            )
    defaults: dict[str, Any] = {
        "node": socket.gethostname().partition(".")[0].lower(),
        "controllers": list(details.addresses),
        "enrollment": list(details.enrollment_addresses),
        "state_dir": str(state_dir),
        "tls": str(state_dir / "tls"),
    }
    if updaters := list(options["updaters"]):
        defaults["applications"] = {"updaters": updaters}
        match present.get("applications", defaults["applications"]):
            case {"updaters": allowed} if allowed == updaters:
                pass
            case _:
                raise SettingsInvalid(
                    f"{config} has other [applications]: allow the updaters there"
                )
        if is_service(config):  # The agent's own unit may install nothing.
            defaults["use_updater_service"] = True
    return {
        name: stated.get(name) or value for name, value in defaults.items() if name not in present
    }


def _has_joined(files: TrustFiles, token: Token, node: str, enrollment: Sequence[str]) -> bool:
    """Tells whether an earlier run has got a certificate that still serves. Raises SettingsInvalid for another's."""
    if not files.certificate.exists():
        return False
    own, pinned = files.read(), Pinned.by(token)
    is_same_federation = pinned.fingerprint in map(fingerprint, own.roots)
    if not is_same_federation or (own.path, own.identity.name) != (pinned.path, node):
        raise SettingsInvalid(
            f"this host has joined as {own.identity}, and the token is for another node, domain or federation. Add "
            "--replace to give that certificate up"
        )
    if _is_replaced(own, enrollment):
        click.echo(f"the authority of {node}'s certificate was replaced; the token gets a new one")
        return False
    click.echo(f"{node} has its certificate already; --replace gets a new one")
    return True


def _is_replaced(own: Credentials, enrollment: Sequence[str]) -> bool:
    """Tells whether the controller answers, and has another authority than the one of a certificate."""
    try:
        return must_renew(own, asyncio.run(own_controller(enrollment, own)).bundle)
    except (JoinRefused, JoinUnavailable):
        return False  # The agent says what is wrong with the way to its controller.


def _add_settings(config: Path, missing: dict[str, Any]) -> None:
    """Adds settings at the top of the file: further down they could become part of a section. Raises `OSError`."""
    if missing:
        flat = dict(missing)
        flat |= {f"applications.{k}": v for k, v in flat.pop("applications", {}).items()}
        lines = (
            f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in flat.items()
        )
        text = "# Written by souverix-node join.\n" + "".join(lines)
        if config.exists():
            text += "\n" + config.read_text("utf-8")
        is_private = config.exists() and not config.stat().st_mode & stat.S_IROTH
        write_durably(config, text.encode(), private=is_private)


def _wait_until_linked(state_dir: Path) -> None:
    """Raises JoinUnavailable."""
    deadline_s = time.monotonic() + LINK_TIMEOUT_S
    while not (link := link_status(state_dir)).is_in_order:
        if time.monotonic() > deadline_s:
            raise JoinUnavailable(
                f"this host has joined, and {UNIT} is started, but: {link.message}. See `souverix-node doctor`"
            )
        time.sleep(PAUSE_S)
