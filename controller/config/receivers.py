"""The settings of receivers outside the federation: of webhooks and of audit entries."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from controller.fleet.attention.rules import KIND_NAMES, Severity
from federation.events.identifiers import is_valid_id
from souverix.settings.addresses import Address, is_safe_url
from souverix.settings.declaration import Rule, at_least, one_of

Id = Annotated[
    str, Rule("an id: lower-case letters, digits and '-', at most 63", is_valid_id, is_public=True)
]
KindName = Annotated[str, one_of(*KIND_NAMES.values())]

#: Severities of attention items by their names in the file.
SEVERITIES = {severity.name.lower(): severity for severity in Severity}


@dataclass(frozen=True, slots=True)
class WebhookSection:
    """A program that is told when an attention item begins and when it ends."""

    #: Name of the receiver. What it was told is stored under this name.
    name: Id
    #: Where messages are posted.
    url: Annotated[
        str,
        Rule("a URL such as https://alerts.example.org/hook; http:// on this host", is_safe_url),
    ]
    #: File with the secret that signs the messages, as `whsec_` and base64, or several in a line each: the old and the
    #: new one, while the receiver changes to the new one. It is read for each message.
    secret_file: Path
    #: PEM file with the trusted roots for the receiver's certificate, read at the start. Empty: those that this host
    #: trusts.
    ca: str = ""
    #: Items below this severity are not sent.
    min_severity: Annotated[str, one_of(*SEVERITIES)] = "medium"
    #: Only items of these kinds are sent. Empty: all.
    kinds: tuple[KindName, ...] = ()
    #: How long an item must exist before it is sent, and its cause be over before its end is sent. So a short
    #: interruption, or a restart of the controller, sends nothing.
    delay_s: Annotated[float, at_least(0, 3600)] = 30.0


@dataclass(frozen=True, slots=True)
class AuditReceiverSection:
    """The syslog receiver, such as a SIEM, that gets all audit entries of this controller's log."""

    #: Where it listens for syslog over TLS; the usual port is 6514.
    address: Address
    #: Whether to use TLS. Only a receiver on this host can do without.
    tls: bool = True
    #: PEM file with the trusted roots for the receiver's certificate, read at the start. Empty: those that this host
    #: trusts.
    ca: str = ""
    #: PEM file with a client certificate and its key, if the receiver asks for one. It is read for each connection.
    identity: str = ""
