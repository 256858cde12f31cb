"""Which rejected files fail an import, and which ones a newer bundle replaces."""

from pathlib import Path

import grpc
import pytest

from souverix.cli.bundles import BundleFiles
from souverix.cli.errors import exit_code_for_error
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import ApiError, ClientError
from souverix.internal.v1.bundle_pb2 import Manifest
from souverix.v1.controller_pb2 import IMPORT_OUTCOME_APPLIED, IMPORT_OUTCOME_GAP, ImportResult

OLD, NEW = Path("region-to-island-9.svxb"), Path("region-to-island-10.svxb")
APPLIED, GAP = ImportResult(outcome=IMPORT_OUTCOME_APPLIED), ImportResult(outcome=IMPORT_OUTCOME_GAP)


def build_header(counter: int, exporter: str = "region") -> Manifest:
    return Manifest(exporter=exporter, audience="island", counter=counter)


def reject(files: BundleFiles[Path], file: Path, reason: str) -> None:
    error = ApiError(grpc.StatusCode.INVALID_ARGUMENT, "rejected", "ImportBundle", "")
    error.reason = reason
    files.skip_rejected(file, error)


@pytest.mark.parametrize(
    ("reason", "other_header", "other_result", "is_replaced"),
    [
        ("BUNDLE_TRUNCATED", build_header(10), APPLIED, True),
        ("BUNDLE_EXPIRED", build_header(10), APPLIED, True),
        pytest.param("BUNDLE_HASH_MISMATCH", build_header(9), APPLIED, True, id="intact copy"),
        pytest.param("BUNDLE_TRUNCATED", build_header(8), APPLIED, False, id="older"),
        pytest.param("BUNDLE_TRUNCATED", build_header(10, "ship"), APPLIED, False, id="other exporter"),
        pytest.param("BUNDLE_TRUNCATED", build_header(10), GAP, False, id="blocked"),
        pytest.param("BUNDLE_TRUNCATED", build_header(10), ImportResult(missing_volumes=[2]), False, id="incomplete"),
        ("BUNDLE_SIGNATURE_INVALID", build_header(10), APPLIED, False),
        ("BUNDLE_BATCH_SIGNATURE_INVALID", build_header(10), APPLIED, False),
        ("BUNDLE_KEY_UNKNOWN", build_header(10), APPLIED, False),
    ],
)
def test_only_a_complete_newer_bundle_replaces_a_rejected_file(
    reason: str, other_header: Manifest, other_result: ImportResult, is_replaced: bool
) -> None:
    files, results = BundleFiles({OLD: build_header(9), NEW: other_header}), {NEW: other_result}

    reject(files, OLD, reason)

    assert files.files == [NEW]
    assert bool(files.describe_replaced(results)) == is_replaced
    if is_replaced:
        files.check_complete(results)
    else:
        with pytest.raises(ClientError):
            files.check_complete(results)


@pytest.mark.parametrize(
    ("name", "is_replaced"),
    [
        ("region-to-island-9.svxb", True),
        ("region-to-island-9.2-of-3.svxb", True),
        ("copy/region-to-island-10.svxb", True),
        ("region-to-island-11.svxb", False),
        ("ship-to-island-9.svxb", False),
        ("notes.svxb", False),
    ],
)
def test_a_file_without_a_manifest_is_dated_by_its_name(name: str, is_replaced: bool) -> None:
    files = BundleFiles({Path(name): Manifest(), NEW: build_header(10)})

    reject(files, Path(name), "NOT_A_BUNDLE")

    assert bool(files.describe_replaced({NEW: APPLIED})) == is_replaced


def test_an_unverified_header_replaces_nothing_and_a_forgery_is_reported_first() -> None:
    files = BundleFiles({OLD: build_header(9), NEW: build_header(10)})

    reject(files, OLD, "BUNDLE_EXPIRED")
    reject(files, NEW, "BUNDLE_SIGNATURE_INVALID")

    assert not files.describe_replaced({})
    with pytest.raises(ApiError) as raised:
        files.check_complete({})
    assert raised.value.message == f"{NEW}: rejected"


def test_a_newer_bundle_replaces_a_blocked_volume() -> None:
    BundleFiles({OLD: build_header(9), NEW: build_header(10)}).check_complete({OLD: GAP, NEW: APPLIED})


def test_a_rejection_that_concerns_the_controller_stops_the_import_and_names_the_file() -> None:
    with pytest.raises(ApiError) as raised:
        reject(BundleFiles({OLD: build_header(9)}), OLD, "BUNDLE_CHAIN_CONFLICT")

    assert raised.value.message == f"{OLD}: rejected"


def test_forged_events_have_the_exit_code_of_an_integrity_failure() -> None:
    error = ApiError(grpc.StatusCode.FAILED_PRECONDITION, "rejected", "ImportBundle", "")
    error.reason = "BUNDLE_BATCH_SIGNATURE_INVALID"

    assert exit_code_for_error(error) is ExitCode.NOT_INTACT
