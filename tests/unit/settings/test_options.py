"""Declaration, parsing and help output of command-line options."""

import click
from click.testing import CliRunner

from souverix.settings.options import combined, option


@click.command()
@combined(
    option("-n --name NAME", "Whose.", "who"),
    option("--tag TAG", "Which.", "tags", multiple=True),
    option("--size", "How large.", type=click.Choice(["small", "large"]), default="small"),
    option("--force", "Do it anyway."),
)
def program(**given: object) -> None:
    click.echo(repr(given))


def test_usage_or_type_determines_whether_an_option_takes_a_value() -> None:
    result = CliRunner().invoke(program, ["-n", "a", "--tag", "b", "--size", "large", "--force"])
    assert result.output == "{'who': 'a', 'tags': ('b',), 'size': 'large', 'force': True}\n"
    result = CliRunner().invoke(program, [])
    assert result.output == "{'who': None, 'tags': (), 'size': 'small', 'force': False}\n"


def test_the_help_shows_options_in_order_with_their_values_and_defaults() -> None:
    lines = CliRunner().invoke(program, ["--help"]).output.splitlines()
    shown = [line.split("  ")[1] for line in lines if line.startswith("  -")]
    assert shown == ["-n, --name NAME", "--tag TAG", "--size [small|large]", "--force", "--help"]
    assert any(line.endswith("How large.  [default: small]") for line in lines)
