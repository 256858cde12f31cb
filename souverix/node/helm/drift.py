"""Compares live objects with the result of applying the chart again in a dry run.

The dry run takes care of defaults and normalization, and keeps the fields that other clients have added. This module
excuses the fields that a chart sets, but that controllers are meant to overwrite.
"""

import copy
from collections.abc import Iterable

from souverix.node.helm.objects import Object, Snapshot, dig, kind_of, managers_of, name_of


def find_missing(wanted: Iterable[Object], live: Snapshot) -> Object | None:
    """Returns the first missing object, except for Jobs that the cluster deletes after they have finished."""
    lasting = (item for item in wanted if dig(item, "spec", "ttlSecondsAfterFinished") is None)
    return next((item for item in lasting if not live.find(item)), None)


def was_scaled(live: Object) -> bool:
    """Returns whether the replica count was last set through the `scale` subresource, as autoscalers do."""
    return any(entry.get("subresource") == "scale" for entry in managers_of(live))


def has_drifted(applied: Object, live: Object, autoscalers: Iterable[Object] = ()) -> bool:
    """Returns whether `live` differs from the dry run's result, given the HorizontalPodAutoscalers of its namespace."""
    if dig(applied, "metadata", "resourceVersion") != dig(live, "metadata", "resourceVersion"):
        return False  # The object changed between the two reads, so the next inspection decides.
    is_autoscaled = any(_controls(autoscaler, live) for autoscaler in autoscalers)
    expected, actual = copy.deepcopy(applied), copy.deepcopy(live)
    for item in (expected, actual):
        item.pop("status", None)
        for field in ("managedFields", "generation"):
            item["metadata"].pop(field, None)
        if is_autoscaled:
            item["spec"].pop("replicas", None)
        if "aggregationRule" in item:
            item.pop("rules", None)
        if kind_of(item) == "ServiceAccount":  # OpenShift appends its registry's credentials.
            declared = applied.get("imagePullSecrets", ())
            item["imagePullSecrets"] = [entry for entry in item.get("imagePullSecrets", ()) if entry in declared]
    _drop_injected_ca_bundles(expected, actual)
    return expected != actual


def _controls(autoscaler: Object, live: Object) -> bool:
    target = autoscaler["spec"]["scaleTargetRef"]
    # Scaling to zero by hand disables the autoscaler. KEDA scales to zero by itself.
    is_active = dig(live, "spec", "replicas") != 0 or not any(
        entry.get("subresource") == "scale" and entry.get("manager", "").startswith("kubectl")
        for entry in managers_of(live)
    )
    return is_active and (target["kind"], target["name"]) == (live["kind"], name_of(live))


def _drop_injected_ca_bundles(expected: object, actual: object) -> None:
    if isinstance(expected, dict) and isinstance(actual, dict):
        # The usual placeholders are an empty string and a newline in base64.
        if expected.get("caBundle") in (None, "", "Cg=="):
            expected.pop("caBundle", None)
            actual.pop("caBundle", None)
        for key, child in expected.items():
            _drop_injected_ca_bundles(child, actual.get(key))
    elif isinstance(expected, list) and isinstance(actual, list):
        for pair in zip(expected, actual, strict=False):
            _drop_injected_ca_bundles(*pair)
