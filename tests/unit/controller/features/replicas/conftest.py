from tests.unit.controller.features.replicas.replicated import replicas

__all__ = ["replicas"]
