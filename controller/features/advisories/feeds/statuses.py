"""Reads the advisory statuses that `fixes/item_records.py` keeps in the log."""

from typing import Final

from controller.replica.replica import Replica
from federation.events.aspects import ADVISORY_STATUS
from souverix.internal.v1.feeds_pb2 import AdvisoryStatus

STATUS_COLLECTION: Final = "advisory-statuses"


def read_status(replica: Replica, domain: str) -> AdvisoryStatus:
    """Returns this controller's record about a domain, which is empty if there is none."""
    home_domain = replica.config.controller.domain
    return ADVISORY_STATUS.read(replica.state, home_domain, f"{STATUS_COLLECTION}/{domain}") or AdvisoryStatus()
