"""`python -m tests.hostile`: sends all hostile cases, and prints one line of JSON. The tests send a subset."""

from tests.hostile.attack import run
from tools.benchmarks.report import to_json_line

print(to_json_line(run()))
