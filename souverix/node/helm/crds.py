"""Decides what to do with the CRDs in a chart's `crds/` directories.

All releases in a cluster share a CRD, and a field that leaves its schema disappears from every object. Therefore only
the release that created a CRD updates it, and no update or rollback removes a version, a field or an enum value.
A field that stays must not remain required, because the server would reject the objects of a chart that lacks it.
"""

from collections.abc import Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field

from souverix.node.helm.objects import Object, Snapshot, dig, kind_of, managers_of, title_of
from souverix.node.helm.ownership import owner_of

CRD_KIND = "CustomResourceDefinition.apiextensions.k8s.io"

# Size limits such as `maxItems` are not listed, because the server needs them to bound the cost of validation rules.
_REMOVABLE_CONSTRAINTS = (
    *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf", "pattern"),
    *("minLength", "minItems", "minProperties", "allOf", "anyOf", "oneOf", "not", "x-kubernetes-validations"),
)


@dataclass
class CrdPlan:
    """The treatment of a chart's CRDs."""

    #: The CRDs to create or update.
    changes: list[Object] = field(default_factory=list)
    #: The CRDs that the cluster satisfies after those changes, and that inspections check.
    satisfied: list[Object] = field(default_factory=list)
    #: Differences that stay, but do not prevent the installation.
    warnings: list[str] = field(default_factory=list)
    #: Differences that an administrator must resolve.
    conflicts: list[str] = field(default_factory=list)


def plan_crds(crds: Iterable[Object], cluster: Snapshot, manager: str) -> CrdPlan:
    """Plans the installation of `crds` by the release whose field manager is `manager`."""
    plan = CrdPlan()
    # Subcharts can bring different copies of a CRD, of which the most complete one counts.
    by_title = {title_of(crd): crd for crd in sorted(crds, key=lambda crd: len(_list_features(crd)))}
    for title, wanted in by_title.items():
        live = cluster.find(wanted)
        if live is None:
            plan.changes.append(wanted)
        elif not is_current(wanted, live):
            obstacle = _find_obstacle(wanted, live, manager)
            if not obstacle:
                plan.changes.append(wanted)
            elif missing := find_missing_feature(wanted, live):
                plan.conflicts.append(f"{title} lacks {missing}, and must be updated manually because {obstacle}")
                continue
            else:
                plan.warnings.append(f"{title} differs from the chart, and was kept because {obstacle}")
                if _is_owned(live, manager) and (spec := _relax_spec(wanted, live)) != live["spec"]:
                    plan.changes.append({**wanted, "spec": spec})
        plan.satisfied.append(wanted)
    return plan


def is_current(wanted: Object, live: Object | None) -> bool:
    """Returns whether a live CRD equals the chart's, apart from the server's defaults."""
    return (
        live is not None
        and _contains(live.get("spec"), wanted.get("spec"))
        and _contains(_list_versions(wanted), _list_versions(live))
    )


def find_missing_feature(wanted: Object, live: Object) -> str:
    """Returns a version, field or enum value that only `wanted` has, such as `v1.spec.codec`, or an empty string."""
    return min(_list_features(wanted) - _list_features(live), default="")


def defined_kind(crd: Object) -> str:
    """Returns the kind of the CRD's objects, in the form of `kind_of`."""
    return f"{dig(crd, 'spec', 'names', 'kind')}.{dig(crd, 'spec', 'group')}"


def iter_api_versions(crd: Object) -> Iterator[str]:
    """Yields the entries that the CRD adds to a chart's `.Capabilities.APIVersions`."""
    for version in _list_versions(crd):
        api_version = f"{dig(crd, 'spec', 'group')}/{dig(version, 'name')}"
        yield api_version
        yield f"{api_version}/{dig(crd, 'spec', 'names', 'kind')}"


def _find_obstacle(wanted: Object, live: Object, manager: str) -> str:
    if not _is_owned(live, manager):
        return "this release does not own it"
    lost = find_missing_feature(live, wanted)
    return lost and f"the chart would remove {lost}"


def _is_owned(live: Object, manager: str) -> bool:
    entries = managers_of(live)
    is_shared = any(
        entry.get("manager") != manager
        and not entry.get("manager", "").startswith("kubectl")
        and dig(entry, "fieldsV1", "f:spec", "f:versions") is not None
        for entry in entries
    )
    return not (is_shared or owner_of(live)) and any(entry.get("manager") == manager for entry in entries)


def _relax_spec(wanted: Object, live: Object) -> Object:
    """Returns the live CRD's spec with all its fields, but without the constraints that the chart does not have."""
    spec: Object = deepcopy(live["spec"])
    schemas = {dig(version, "name"): dig(version, "schema", "openAPIV3Schema") for version in _list_versions(wanted)}
    for version in spec["versions"]:
        _relax_schema(schemas.get(version["name"]), dig(version, "schema", "openAPIV3Schema"))
    return spec


def _relax_schema(wanted: object, live: object, list_keys: Iterable[str] = ()) -> None:
    """Changes `live` in place. The server insists that `list_keys`, which identify a list's items, stay required."""
    if not (isinstance(wanted, dict) and isinstance(live, dict)):
        return
    for keyword in _REMOVABLE_CONSTRAINTS:
        if keyword not in wanted:
            live.pop(keyword, None)
    still_required = {*dig(wanted, "required", default=()), *list_keys}
    if required := [name for name in live.pop("required", ()) if name in still_required]:
        live["required"] = required
    for name, child in live.get("properties", {}).items():
        _relax_schema(dig(wanted, "properties", name), child)
    _relax_schema(wanted.get("items"), live.get("items"), live.get("x-kubernetes-list-map-keys", ()))
    _relax_schema(wanted.get("additionalProperties"), live.get("additionalProperties"))


def _contains(whole: object, part: object) -> bool:
    """Returns whether `whole` has all of `part`. The server omits empty values, so they need not be present."""
    if isinstance(whole, dict) and isinstance(part, dict):
        return all(_contains(whole.get(key), child) for key, child in part.items())
    if isinstance(whole, list) and isinstance(part, list):
        return len(whole) == len(part) and all(map(_contains, whole, part, strict=True))
    return whole == part or (whole is None and (part is False or part in ("", [])))


def _list_versions(crd: Object) -> list[Object]:
    return list(dig(crd, "spec", "versions", default=())) if kind_of(crd) == CRD_KIND else []


def _list_features(crd: Object) -> set[str]:
    features = {f"the scope {dig(crd, 'spec', 'scope')}"}
    for version in _list_versions(crd):
        if dig(version, "served"):
            name = str(version.get("name"))
            features.update(_iter_fields(dig(version, "schema", "openAPIV3Schema"), name))
            features.update(f"{name}/{key}" for key in dig(version, "subresources", default=()))
    return features


def _iter_fields(schema: object, path: str) -> Iterator[str]:
    if not isinstance(schema, dict):
        return
    yield path
    yield f"{path} of type {schema.get('type', 'any')}"
    if schema.get("x-kubernetes-preserve-unknown-fields"):
        yield f"{path}.*"
    for value in dig(schema, "enum", default=()):
        yield f"{path}={value}"
    for name, child in dig(schema, "properties", default={}).items():
        yield from _iter_fields(child, f"{path}.{name}")
    yield from _iter_fields(schema.get("items"), f"{path}[]")
    yield from _iter_fields(schema.get("additionalProperties"), f"{path}.*")
