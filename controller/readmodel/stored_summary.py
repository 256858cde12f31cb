"""The form in which the store keeps a `NodeSummary`, so that a start need not compute it again."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter

from controller.fleet.supply.installed import InstalledComponent
from controller.readmodel.drift_cache import Basis, DomainInputs
from controller.readmodel.node_summary import SUMMARY_VERSION, NodeSummary
from souverix.internal.v1 import snapshot_pb2

#: Tuples of texts, stored as repeated fields.
_TUPLES = ("tags", "hardware", "applying_policies", "drift_kinds")
_tuples_of = attrgetter(*_TUPLES)

#: Tuples of pairs, stored as flat repeated fields.
_PAIRS = ("labels", "target_versions")
_pairs_of = attrgetter(*_PAIRS)

#: Fields whose stored form differs. `pack` and `unpack` convert them.
_CONVERTED = ("domain", *_TUPLES, *_PAIRS, "declared", "release", "installed")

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
    fields.update(zip(_PAIRS, map(_flat, _pairs_of(summary)), strict=True))
    versions, config_hashes, policy_version = summary.release
    return snapshot_pb2.StoredSummary(
        named_policy=summary.declared[0],
        declared_versions=_flat(summary.declared[1]),
        reported_versions=_flat(versions),
        config_hashes=_flat(config_hashes),
        policy_version=policy_version,
        installed=_flat(summary.installed),
        inputs=basis.inputs,
        policies=basis.domain_inputs.policies,
        admissions=basis.domain_inputs.timestamp_caps,
        gated=basis.domain_inputs.has_supply_policy,
        **fields,
    ).SerializeToString()


def unpack(domain: str, data: bytes) -> tuple[NodeSummary, Basis]:
    """Returns the summary from its stored form. Raises `DecodeError`."""
    stored = snapshot_pb2.StoredSummary.FromString(data)
    installed = iter(stored.installed)
    values = [
        *_plain_of(stored),
        domain,
        *map(tuple, _tuples_of(stored)),
        *map(_paired, _pairs_of(stored)),
        (stored.named_policy, _paired(stored.declared_versions)),
        (_paired(stored.reported_versions), _paired(stored.config_hashes), stored.policy_version),
        tuple(map(InstalledComponent, installed, installed, installed)),
    ]
    for name, default, index in _OPTIONAL:
        if not values[index] and not stored.HasField(name):
            values[index] = default
    domain_inputs = DomainInputs(stored.policies, stored.admissions, stored.gated)
    return NodeSummary._make(_in_order(values)), Basis(domain_inputs, stored.inputs)


def _flat(tuples: Iterable[Iterable[str]]) -> list[str]:
    return [text for each in tuples for text in each]


def _paired(texts: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple(zip(texts[::2], texts[1::2], strict=True)) if texts else ()
