"""Queries a node's exposure to an advisory, and the suggested fixes."""

from souverix.client.vulnerabilities import format_fixed_version
from tests.unit.controller.features.advisories.queries import get_exposures, list_vulnerabilities
from tests.unit.controller.harness import Controller

AFFECTED, UNAFFECTED, UNCOVERED = "AFFECTED", "NOT_AFFECTED", "UNKNOWN_NO_FEED"
KERNEL_CVE, GLIBC_CVE = "CVE-2024-1086", "CVE-2025-0395"


async def get_exposure(root: Controller, id_: str = KERNEL_CVE) -> str:
    """Returns the exposure of the node "edge"."""
    return (await get_exposures(root, id_, include_unknown=True)).get("edge", UNAFFECTED)


async def list_fixes(root: Controller) -> list[str]:
    """Returns the FIXED IN column of all findings."""
    vulnerabilities = (await list_vulnerabilities(root)).vulnerabilities
    return [format_fixed_version(finding) for entry in vulnerabilities for finding in entry.findings]
