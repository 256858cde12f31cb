"""Error output and exit codes of node processes."""

import pytest

from souverix.node.errors import DiskUnwritable, SettingsInvalid, run_or_exit
from souverix.trust.errors import FilesUnusable


@pytest.mark.parametrize(
    ("failure", "code"), [(SettingsInvalid("why"), 2), (FilesUnusable("why"), 2), (DiskUnwritable("why"), 1)]
)
def test_nested_task_failure_is_printed_as_one_line_with_its_cause(
    failure: Exception, code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail() -> None:
        raise ExceptionGroup("tasks", [ExceptionGroup("tasks of one", [failure])])

    with pytest.raises(SystemExit) as ended:
        run_or_exit(fail)
    assert ended.value.code == code
    assert capsys.readouterr().err == "souverix-node: why\n"
