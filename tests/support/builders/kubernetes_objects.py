"""Builds the Kubernetes objects of a small session border controller."""

from souverix.node.helm.objects import Object


def resource(kind: str, name: str, api_version: str = "v1", **fields: object) -> Object:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def workload(kind: str, image: str, container: Object | None = None, **spec: object) -> Object:
    labels = {"app": "sbc"}
    containers = [{"name": "sbc", "image": image, **(container or {})}]
    template = {"metadata": {"labels": labels}, "spec": {"containers": containers}}
    replicas = {} if kind == "DaemonSet" else {"replicas": 2}
    spec = {**replicas, "selector": {"matchLabels": labels}, "template": template, **spec}
    return resource(kind, "sbc", "apps/v1", spec=spec)


def job(name: str, image: str) -> Object:
    pod = {"restartPolicy": "Never", "containers": [{"name": "job", "image": image}]}
    return resource("Job", name, "batch/v1", spec={"template": {"spec": pod}})


def trunk_crd(group: str, *fields: str, **constraints: object) -> Object:
    properties = {
        "spec": {"type": "object", "properties": {field: {"type": "string"} for field in fields}, **constraints},
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
    }
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}},
    }
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"kind": "Trunk", "plural": "trunks"},
        "versions": [version],
    }
    return resource("CustomResourceDefinition", f"trunks.{group}", "apiextensions.k8s.io/v1", spec=spec)


def trunk(group: str, **spec: object) -> Object:
    return resource("Trunk", "carrier", f"{group}/v1", spec=spec)
