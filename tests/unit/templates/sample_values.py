"""Values for rendering templates in tests."""

VALUES = {
    "port": 6379.0,
    "ratio": 0.5,
    "on": True,
    "keys": 3.0,
    "password": "a&b<c",
    "two": "a\nb",
    "hosts": {"x\ny": 1},
}

#: Strings that shells or environment file parsers would expand, split or truncate.
AWKWARD_STRINGS = (
    *("pa$word", "$$ ${HOME} $(id) `id`", 'it\'s "quoted"', " a #b ", "", "é ~ * %h"),
    *('\\n \\$x \\0101 \\" \\', "a\nB=c\\\n\td\r\n"),
)
