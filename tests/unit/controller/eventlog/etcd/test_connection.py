import pytest

from controller.eventlog.etcd.connection import require_safe_version
from controller.eventlog.etcd.errors import LossyVersion


@pytest.mark.parametrize("version", ["3.5.0", "3.5.1", "3.5.2", "3.5.2+git"])
def test_etcd_versions_with_data_loss_bugs_are_rejected(version: str) -> None:
    with pytest.raises(LossyVersion, match=r"install 3\.5\.3 or newer"):
        require_safe_version(version)


@pytest.mark.parametrize("version", ["3.4.23", "3.4.99", "3.5.3", "3.5.30", "3.6.0"])
def test_unaffected_etcd_versions_are_accepted(version: str) -> None:
    require_safe_version(version)
