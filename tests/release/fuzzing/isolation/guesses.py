"""Well-formed requests from an attacker in zone A, which mix the zone's own names with guessed names."""

import base64
import random
import re
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from controller.scheduling.steady_clock import utc_now
from souverix.trust.documents import sha256_digest
from tests.unit.controller.neighbours import BLOB, METHODS, NODES_OF_B, PAYLOAD, SBOM

OWN_DOMAINS = ("zone-a", "site")
FOREIGN_DOMAINS = ("zone-b", "staging", "region", "global")
OWN_NODES = ("a1", "a2", "pinned")
FOREIGN_DIGESTS = tuple(map(sha256_digest, (BLOB, PAYLOAD, SBOM)))
OWN_CONTENT = b"a program of zone A"

DOMAINS = (*OWN_DOMAINS * 4, *FOREIGN_DOMAINS)
NODES = (*OWN_NODES, *NODES_OF_B)
DIGESTS = (*FOREIGN_DIGESTS, sha256_digest(OWN_CONTENT))
IDS = ("one", "two")
VERTICES = (*(f"nodes/{node}" for node in NODES), *(f"domains/{domain}" for domain in DOMAINS))
CONTROLLERS = tuple(f"{domain}-control" for domain in ("zone-a", "zone-b", "region", "global"))

#: The values of text fields, by a pattern for their names. Other text fields stay empty.
TEXTS = {
    r"domain|parent|(for|from|to)_domain": DOMAINS,
    r"domain_id": ("new", "site", *FOREIGN_DOMAINS),
    r"nodes?|(from|to)_node|compare_with": NODES,
    r"node_id": ("new", *NODES_OF_B),
    r"(artifact|binding|document|exemption|job|manufacturer|policy|relationship)_id|policy": IDS,
    r"root|vertex|from|to|resource": VERTICES,
    r"(payload_)?digest": DIGESTS,
    r"(to_)?controller|audience": CONTROLLERS,
    r"members?|principal": ("user:friend", "user:root", "node:b1"),
    r"tags": ("pinned", "core", "other"),
    r"(target_)?version|component(_type)?": ("2", "3"),
    r"purl": ("pkg:pypi/requests",),
    r"field": ("components.app.target_version", "components.app.configuration"),
    r"group_by": ("domain", "version"),
    r"method": ("GetNode",),
    r"reason|override_constraints|display_name": ("because",),
}

#: Fields that most requests need.
NEEDED = re.compile(
    r"name|spec|items|targets|action|reason|field|digest|role|members|purl|root|vertex|from|to|group_by|"
    r"transition|type|state|version|component|kind|controller|parent|(?!request).*_id|(from|to)_node"
)

#: The resource in the field `name`, by a pattern for the method's name. A kind in braces is taken from answers.
NAMES = {
    "RoleBinding": "domains/{domain}/bindings/{id}",
    "Artifact|Envelope": "domains/{domain}/artifacts/{id}",
    "VexDocument": "domains/{domain}/vex-documents/{id}",
    "EndorsementKey": "domains/{domain}/endorsement-keys/{id}",
    "TpmManufacturer": "domains/{domain}/tpm-manufacturers/{id}",
    "Exemption": "domains/{domain}/exemptions/{id}",
    "SupplyPolicy": "domains/{domain}/supply-policy",
    "AttestationPolicy": "domains/{domain}/attestation-policy",
    "Policy|Rollout": "domains/{domain}/policies/{id}",
    "Relationship": "domains/{domain}/relationships/{id}",
    "Job": "domains/{domain}/jobs/{id}",
    "JoinToken": "domains/{domain}/join-tokens/{id}",
    "Revocation": "domains/{domain}/revocations/{id}",
    "Enrollment": "domains/{domain}/enrollments/{node}",
    "Domain": "domains/{domain}",
    "Attention": "{attention}",
    "Command|Deliveries": "{commands}",
    "LogEvent": "events/{domain}/{domain}-control/1/control/1",
    "Conflict": "{conflicts}",
    "": "nodes/{node}",
}


def guessed_request(method: str, rng: random.Random, known: dict[str, list[str]]) -> Any:
    """Returns a request. `known` has names that cannot be guessed, by their collection."""
    form = next(form for pattern, form in NAMES.items() if re.search(pattern, method))
    name = form.format(
        domain=rng.choice(DOMAINS),
        id=rng.choice(IDS),
        node=rng.choice(NODES),
        **{kind: rng.choice(names) for kind, names in known.items()},
    )
    request = _message(METHODS[method].input_type, rng, name, level=0)
    if method.startswith("Upload"):
        request.data = OWN_CONTENT
    if method == "UploadPayload":
        request.size_bytes = len(OWN_CONTENT)
    return request


def _message(kind: Descriptor, rng: random.Random, name: str, level: int) -> Any:
    message: Any = message_factory.GetMessageClass(kind)()
    if kind.name == "Struct":
        message["setting"] = rng.randrange(3)
    elif kind.name == "Timestamp":
        message.FromDatetime(utc_now())
    elif not kind.full_name.startswith("google.") and level < 4:
        for field in kind.fields:
            is_updated = level < 2 and field.number == 1 and kind.name.startswith("Update")
            share = 0.8 if field.name == "domain" else 0.25
            if is_updated or NEEDED.fullmatch(field.name) or rng.random() < share:
                _fill(message, field, rng, name, level)
    return message


def _fill(made: Any, field: Any, rng: random.Random, name: str, level: int) -> None:
    value: Any
    if field.message_type is not None:
        if field.message_type.GetOptions().map_entry:
            return
        value = _message(field.message_type, rng, name, level + 1)
    elif field.enum_type is not None:
        value = rng.choice(field.enum_type.values[1:]).number
    elif field.type == FieldDescriptor.TYPE_BOOL:
        value = field.name != "validate_only"
    elif field.name == "page_size":
        value = 1
    elif field.name == "name":
        value = name
    elif field.type == FieldDescriptor.TYPE_STRING:
        texts = next((v for k, v in TEXTS.items() if re.fullmatch(k, field.name)), None)
        if texts is None:
            return
        value = rng.choice(texts)
    else:
        return
    if field.is_repeated:
        getattr(made, field.name).append(value)
    elif not isinstance(value, Message):
        setattr(made, field.name, value)
    elif value.ByteSize() or field.containing_oneof:
        getattr(made, field.name).CopyFrom(value)


def changed_token(token: str, domain: str, rng: random.Random) -> str:
    """Returns a page token or a resume token that names another domain, and maybe other positions."""
    # A resume token with a damaged suffix would be rejected before its position is used.
    position, *suffixes = re.split("(?=[.~])", token)
    text = base64.urlsafe_b64decode(position + "=" * (-len(position) % 4)).decode("latin-1")
    text = text.replace("zone-a", domain)
    if rng.random() < 0.7:
        text = re.sub(r"\d+(?=\])", lambda _: str(rng.randrange(8)), text)
    return base64.urlsafe_b64encode(text.encode("latin-1")).decode().rstrip("=") + "".join(suffixes)
