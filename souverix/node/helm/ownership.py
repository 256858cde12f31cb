"""Determines which release owns an object, and which of its fields Helm may remove."""

from functools import reduce

from souverix.node.helm.objects import Object, annotation_of, dig, kind_of, managers_of, with_metadata

HELM_MANAGER = "helm"
RELEASE_NAME = "meta.helm.sh/release-name"
RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"
MANAGED_BY = "app.kubernetes.io/managed-by"
RESOURCE_POLICY = "helm.sh/resource-policy"


def owner_of(item: Object) -> str:
    """Returns the owning Helm release as `NAMESPACE/NAME`, or an empty string."""
    name = annotation_of(item, RELEASE_NAME)
    return name and f"{annotation_of(item, RELEASE_NAMESPACE)}/{name}"


def with_owner(item: Object, namespace: str, release: str) -> Object:
    """Returns a copy with the label and annotations that Helm adds to a release's objects."""
    annotations = dig(item, "metadata", "annotations", default={})
    return with_metadata(
        item,
        labels={**dig(item, "metadata", "labels", default={}), MANAGED_BY: "Helm"},
        annotations={**annotations, RELEASE_NAME: release, RELEASE_NAMESPACE: namespace},
    )


def is_kept(item: Object) -> bool:
    """Returns whether Helm keeps the object after it has left the release."""
    return annotation_of(item, RESOURCE_POLICY) == "keep"


def is_edited(item: Object) -> bool:
    """Returns whether kubectl has changed the object, apart from restarts, labels and annotations."""
    return any(map(_is_manual_edit, managers_of(item)))


def hand_over_fields(live: Object, wanted: Object) -> list[Object] | None:
    """Returns the `managedFields` with which Helm's next apply removes leftovers, or None if there are no leftovers.

    Server-side apply removes only fields that the caller owns. Helm owns neither manual additions, nor the copies
    that the server makes of some fields.
    """
    managers = managers_of(live)
    absorbed = [
        entry
        for entry in managers
        if _is_manual_edit(entry) or (entry.get("manager"), entry["operation"]) == (HELM_MANAGER, "Apply")
    ]
    fields: Object = reduce(_merge, (entry["fieldsV1"] for entry in absorbed), {})
    if copies := _find_dropped_keys(fields, wanted) | _find_dropped_account(fields, wanted):
        fields = _merge(fields, copies)
    elif not is_edited(live):
        return None
    helm_entry = {
        "manager": HELM_MANAGER,
        "operation": "Apply",
        "apiVersion": live["apiVersion"],
        "fieldsType": "FieldsV1",
        "fieldsV1": fields,
    }
    return [*(entry for entry in managers if entry not in absorbed), helm_entry]


def _find_dropped_keys(owned: Object, wanted: Object) -> Object:
    """Returns the fields in a Secret's `data` that hold the keys dropped from its `stringData`."""
    keys: Object = {
        key: {}
        for key in owned.get("f:stringData", ())
        if key.removeprefix("f:") not in dig(wanted, "stringData", default={})
    }
    return {"f:data": keys} if keys and kind_of(wanted) == "Secret" else {}


def _find_dropped_account(owned: Object, wanted: object) -> Object:
    """Returns the alias `serviceAccount`, from which the server would restore a dropped `serviceAccountName`."""
    if "f:serviceAccountName" in owned and not dig(wanted, "serviceAccountName"):
        return {"f:serviceAccount": {}}
    return {
        f"f:{name}": alias
        for name in ("spec", "template", "jobTemplate")
        if f"f:{name}" in owned and (alias := _find_dropped_account(owned[f"f:{name}"], dig(wanted, name)))
    }


def _is_manual_edit(entry: Object) -> bool:
    manager: str = entry.get("manager", "")
    return (
        manager.startswith("kubectl")
        and manager != "kubectl-rollout"
        and not entry.get("subresource")
        and set(entry["fieldsV1"]) != {"f:metadata"}
    )


def _merge(left: Object, right: Object) -> Object:
    return left | {key: _merge(left.get(key, {}), child) for key, child in right.items()}
