"""The entry that an SBOM has for each package."""

from typing import NamedTuple

from controller.features.supply.sboms.purls import Package


class SbomComponent(NamedTuple):
    """A specific version of a package, as listed in an SBOM."""

    package: Package
    version: str
    #: The source package's name and version. Empty if unknown.
    source: str = ""
    source_version: str = ""
    #: The distribution release, such as "12". Empty if unknown, or if this is not an OS package.
    distro_release: str = ""
    #: True for kernel headers, and for kernels that the host is not running. Advisories do not apply to them.
    is_inactive: bool = False
    #: For a running kernel, the source version of a newer installed kernel. Otherwise empty.
    pending_version: str = ""
    #: See `Purl.architecture`.
    architecture: str = ""
