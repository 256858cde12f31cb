"""Preloads the modules that Souverix programs import at startup or on first use. Only the fork server imports it."""

import gc
import pkgutil
from importlib import import_module

from controller.features.supply.sboms.sbom import read_sbom

PACKAGES = ("controller", "souverix.cli", "souverix.fleetsim", "souverix.node")
LIBRARIES = (
    "cryptography.hazmat.backends.openssl",
    "_strptime",
    "difflib",
    "encodings.idna",
    "encodings.utf_16_be",
    "grpc._channel",
    "numpy.ma",
    "rich.tree",
)

gc.disable()
for package in PACKAGES:
    for module in pkgutil.walk_packages(import_module(package).__path__, f"{package}."):
        if not module.name.endswith(".__main__"):
            import_module(module.name)
for library in LIBRARIES:
    import_module(library)
# A controller builds the validator for the first SBOM of an agent. That takes as long as four starts.
read_sbom(b'{"bomFormat": "CycloneDX", "specVersion": "1.6", "components": [{"type": "library", "name": "a"}]}')
# Garbage collection in a forked process would copy every page that holds one of these objects.
gc.freeze()
gc.enable()
