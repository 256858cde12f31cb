"""Serializes `NodeSummary` for the store, so that summaries need not be recomputed at startup."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter

from controller.fleet.supply.installed import InstalledComponent
from controller.readmodel.drift_cache import DomainInputs, RowInputs
from controller.readmodel.node_summary import SUMMARY_VERSION, NodeSummary
from souverix.internal.v1 import snapshot_pb2

#: Tuples of strings, stored as repeated fields.
_TUPLES = ("tags", "hardware", "applying_policies", "drift_kinds")
_get_tuples = attrgetter(*_TUPLES)

#: Tuples of pairs, stored as flat repeated fields.
_PAIRS = ("labels", "target_versions")
_get_pairs = attrgetter(*_PAIRS)

#: Fields whose stored form differs. `pack` and `unpack` convert them.
_CONVERTED = ("domain", *_TUPLES, *_PAIRS, "declared", "release", "installed")

_PLAIN = [name for name in NodeSummary._fields if name not in _CONVERTED]
_get_plain = attrgetter(*_PLAIN)

#: Plain fields that are stored only if they differ from their default: name, default, and index in `_PLAIN`.
_OPTIONAL = [
    (name, NodeSummary._field_defaults[name], index)
    for index, name in enumerate(_PLAIN)
    if snapshot_pb2.StoredSummary.DESCRIPTOR.fields_by_name[name].has_presence
]

#: Reorders the plain values followed by the converted values into `NodeSummary` field order.
_to_summary_order = itemgetter(*map([*_PLAIN, *_CONVERTED].index, NodeSummary._fields))

_STORED = [(field.name, field.number) for field in snapshot_pb2.StoredSummary.DESCRIPTOR.fields]
_RULES = repr((SUMMARY_VERSION, NodeSummary._fields, _STORED))

#: Identifies the format. It changes with the stored fields or their meaning, which invalidates stored summaries.
FORMAT_ID = hashlib.sha256(_RULES.encode()).hexdigest()[:16]


def pack(summary: NodeSummary | None, row_inputs: RowInputs) -> bytes:
    """Serializes a summary. A node that does not exist is represented by empty bytes."""
    if summary is None:
        return b""
    fields = dict(zip(_PLAIN, _get_plain(summary), strict=True))
    for name, default, _ in _OPTIONAL:
        if fields[name] == default:
            del fields[name]
    fields.update(zip(_TUPLES, _get_tuples(summary), strict=True))
    fields.update(zip(_PAIRS, map(_flatten, _get_pairs(summary)), strict=True))
    versions, config_hashes, policy_version = summary.release
    return snapshot_pb2.StoredSummary(
        named_policy=summary.declared[0],
        declared_versions=_flatten(summary.declared[1]),
        reported_versions=_flatten(versions),
        config_hashes=_flatten(config_hashes),
        policy_version=policy_version,
        installed=_flatten(summary.installed),
        inputs=row_inputs.inputs,
        policies=row_inputs.domain_inputs.policies,
        admissions=row_inputs.domain_inputs.timestamp_caps,
        gated=row_inputs.domain_inputs.has_supply_policy,
        **fields,
    ).SerializeToString()


def unpack(domain: str, data: bytes) -> tuple[NodeSummary, RowInputs]:
    """Deserializes a summary. Raises `DecodeError` if the data is corrupt."""
    stored = snapshot_pb2.StoredSummary.FromString(data)
    installed = iter(stored.installed)
    values = [
        *_get_plain(stored),
        domain,
        *map(tuple, _get_tuples(stored)),
        *map(_to_pairs, _get_pairs(stored)),
        (stored.named_policy, _to_pairs(stored.declared_versions)),
        (
            _to_pairs(stored.reported_versions),
            _to_pairs(stored.config_hashes),
            stored.policy_version,
        ),
        tuple(map(InstalledComponent, installed, installed, installed)),
    ]
    for name, default, index in _OPTIONAL:
        if not values[index] and not stored.HasField(name):
            values[index] = default
    domain_inputs = DomainInputs(stored.policies, stored.admissions, stored.gated)
    return NodeSummary._make(_to_summary_order(values)), RowInputs(domain_inputs, stored.inputs)


def _flatten(tuples: Iterable[Iterable[str]]) -> list[str]:
    return [text for values in tuples for text in values]


def _to_pairs(texts: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple(zip(texts[::2], texts[1::2], strict=True)) if texts else ()
