"""Settings for external receivers: alert webhooks and audit log forwarding."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from controller.fleet.attention.rules import KIND_NAMES, Severity
from souverix.settings.addresses import Address, is_safe_url
from souverix.settings.declaration import Rule, at_least, one_of
from souverix.typed_values import ID

Id = Annotated[str, Rule(f"an ID of {ID.expected}", ID.accepts, is_public=True)]
KindName = Annotated[str, one_of(*KIND_NAMES.values())]

#: Attention item severities, keyed by their names in the configuration file.
SEVERITIES = {severity.name.lower(): severity for severity in Severity}


@dataclass(frozen=True, slots=True)
class WebhookSection:
    """A webhook that is notified when an attention item opens or resolves."""

    #: Webhook name. The delivery state is stored under this name.
    name: Id
    #: URL to which alerts are posted.
    url: Annotated[
        str, Rule("a URL such as https://alerts.example.org/hook (http:// is allowed only for loopback)", is_safe_url)
    ]
    #: File containing the signing secret, as `whsec_` followed by base64. To rotate the secret, list the old and new
    #: secrets on separate lines. The file is read for every alert.
    secret_file: Path
    #: PEM CA bundle that verifies the receiver's certificate, read at startup. Defaults to the system trust store.
    ca: str = ""
    #: Attention items below this severity are not sent.
    min_severity: Annotated[str, one_of(*SEVERITIES)] = "medium"
    #: The kinds of attention items to send. If empty, all kinds are sent.
    kinds: tuple[KindName, ...] = ()
    #: How long an attention item must stay open, or stay resolved, before the change is sent. This suppresses alerts
    #: for brief interruptions and controller restarts.
    delay_s: Annotated[float, at_least(0, 3600)] = 30.0


@dataclass(frozen=True, slots=True)
class AuditReceiverSection:
    """A syslog receiver, such as a SIEM, to which all audit entries in this controller's log are forwarded."""

    #: Address of the receiver. The standard port for syslog over TLS is 6514.
    address: Address
    #: Whether to use TLS. Can be disabled only for a loopback address.
    tls: bool = True
    #: PEM CA bundle that verifies the receiver's certificate, read at startup. Defaults to the system trust store.
    ca: str = ""
    #: PEM file containing a client certificate and key, for receivers that require mTLS. Read for every connection.
    identity: str = ""
