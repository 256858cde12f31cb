from tests.process.controller.replicas.replicated import replicas

__all__ = ["replicas"]
