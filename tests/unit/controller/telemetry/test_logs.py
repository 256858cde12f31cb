import json
import logging
import re
import sys

import pytest
from grpc._cython import cygrpc

from controller.telemetry import logs
from souverix.telemetry.context import new_trace
from souverix.telemetry.port import NOOP_TELEMETRY


@pytest.fixture
def logger() -> logging.Logger:
    """A logger outside the logging hierarchy, so that other tests are unaffected."""
    return logging.Logger("souverix.test")


def line_of(record: logging.LogRecord) -> dict[str, object]:
    text = logs.JsonFormatter().format(record)
    assert "\n" not in text
    parsed: dict[str, object] = json.loads(text)
    return parsed


def test_a_record_is_one_line_with_its_extras(logger: logging.Logger) -> None:
    record = logger.makeRecord(
        "souverix.test",
        logging.WARNING,
        "x.py",
        1,
        "lost %s\nof %d",
        ("one", 2),
        None,
        extra={"peer": "zone-control", "path": object},
    )
    line = line_of(record)
    assert line["message"] == "lost one\nof 2"
    assert (line["level"], line["logger"]) == ("warning", "souverix.test")
    assert line["peer"] == "zone-control"
    assert "object" in str(line["path"])
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", str(line["time"]))
    assert set(line) == {"time", "level", "logger", "message", "peer", "path"}


def test_exception_is_logged_with_its_location(logger: logging.Logger) -> None:
    try:
        raise ValueError("the cause")
    except ValueError:
        record = logger.makeRecord("t", logging.ERROR, "x.py", 1, "failed", (), sys.exc_info())
    line = line_of(record)
    assert "ValueError: the cause" in str(line["exception"])
    assert "test_logs.py" in str(line["exception"])


def test_messages_below_the_level_are_omitted(capsys: pytest.CaptureFixture[str]) -> None:
    root = logging.getLogger()
    before = root.level, root.handlers[:]
    try:
        logs.set_up("warning")
        logging.getLogger("souverix.quiet").info("not told")
        logging.getLogger("souverix.loud").warning("told")
    finally:
        root.setLevel(before[0])
        root.handlers[:] = before[1]
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [line["message"] for line in lines] == ["told"]


def test_line_logged_in_a_span_includes_its_trace_id() -> None:
    context = new_trace()
    record = logging.LogRecord("a", logging.INFO, "", 0, "hello", (), None)
    with NOOP_TELEMETRY.span("x", parent=context):
        line = json.loads(logs.JsonFormatter().format(record))
    assert context == f"00-{line['trace_id']}-{line['span_id']}-01"
    assert "trace_id" not in json.loads(logs.JsonFormatter().format(record))


def test_client_disconnect_during_a_response_is_not_an_error(logger: logging.Logger) -> None:
    heard: list[logging.LogRecord] = []

    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            heard.append(record)

    logger.addFilter(logs.should_log)
    logger.addHandler(Listener())
    for error in (cygrpc.ExecuteBatchError("the call is over"), RuntimeError("ours")):
        try:
            raise error
        except type(error):
            logger.exception("a method failed")
    logger.error("without an exception")
    assert [record.exc_info and record.exc_info[0] for record in heard] == [RuntimeError, None]
