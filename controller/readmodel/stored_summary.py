"""The form in which the store keeps a `NodeSummary`, so that a start need not compute it again."""

from __future__ import annotations

import hashlib
from operator import attrgetter, itemgetter

from controller.fleet.supply.installed import Installed
from controller.readmodel.drift_cache import Basis, DomainInputs
from controller.readmodel.node_summary import SUMMARY_VERSION, NodeSummary
from souverix.internal.v1 import snapshot_pb2

#: Tuples of texts, stored as repeated fields.
_TUPLES = ("tags", "declared", "hardware", "applying_policies", "drift_kinds")
_tuples_of = attrgetter(*_TUPLES)

#: Fields whose stored form differs. `pack` and `unpack` convert them.
_CONVERTED = ("domain", *_TUPLES, "labels", "release", "installed")

_PLAIN = [name for name in NodeSummary._fields if name not in _CONVERTED]
_plain_of = attrgetter(*_PLAIN)

#: Plain fields that are stored only if they differ from their default: name, default, and index in `_PLAIN`.
_OPTIONAL = [
    (name, NodeSummary._field_defaults[name], index)
    for index, name in enumerate(_PLAIN)
    if snapshot_pb2.StoredSummary.DESCRIPTOR.fields_by_name[name].has_presence
]

#: Puts the values of plain fields, followed by those of converted ones, into the order of a summary.
_in_order = itemgetter(*map([*_PLAIN, *_CONVERTED].index, NodeSummary._fields))

_STORED = [(field.name, field.number) for field in snapshot_pb2.StoredSummary.DESCRIPTOR.fields]
_RULES = repr((SUMMARY_VERSION, NodeSummary._fields, _STORED))

#: Name of the format. It changes with the stored fields and their meaning. Summaries of another format cannot be used.
FORM = hashlib.sha256(_RULES.encode()).hexdigest()[:16]


def pack(summary: NodeSummary | None, basis: Basis) -> bytes:
    """Returns the stored form of a summary, or b"" for a node that does not exist."""
    if summary is None:
        return b""
    fields = dict(zip(_PLAIN, _plain_of(summary), strict=True))
    for name, default, _ in _OPTIONAL:
        if fields[name] == default:
            del fields[name]
    fields.update(zip(_TUPLES, _tuples_of(summary), strict=True))
    version, config_hash, policy_version = summary.release
    return snapshot_pb2.StoredSummary(
        labels=[text for label in summary.labels for text in label],
        reported_version=version,
        config_hash=config_hash,
        policy_version=policy_version,
        installed=[text for each in summary.installed for text in each],
        inputs=basis.inputs,
        policies=basis.domain_inputs.policies,
        admissions=basis.domain_inputs.timestamp_caps,
        gated=basis.domain_inputs.has_supply_policy,
        **fields,
    ).SerializeToString()


def unpack(domain: str, data: bytes) -> tuple[NodeSummary, Basis]:
    """Returns the summary from its stored form. Raises `DecodeError`."""
    stored = snapshot_pb2.StoredSummary.FromString(data)
    labels, installed = stored.labels, iter(stored.installed)
    values = [
        *_plain_of(stored),
        domain,
        *map(tuple, _tuples_of(stored)),
        tuple(zip(labels[::2], labels[1::2], strict=True)) if labels else (),
        (stored.reported_version, stored.config_hash, stored.policy_version),
        tuple(map(Installed, installed, installed, installed)),
    ]
    for name, default, index in _OPTIONAL:
        if not values[index] and not stored.HasField(name):
            values[index] = default
    domain_inputs = DomainInputs(stored.policies, stored.admissions, stored.gated)
    return NodeSummary._make(_in_order(values)), Basis(domain_inputs, stored.inputs)
