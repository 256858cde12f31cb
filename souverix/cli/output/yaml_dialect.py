"""A YAML dialect in which unquoted scalars are interpreted as in JSON.

YAML 1.1 reads `off` as false, 0644 as 420 and 02:00 as 120. This dialect reads all three as strings. Numbers are never
rounded.
"""

import re
from typing import Any

import yaml

from souverix.cli.output.document_values import Secret, parse_exact_integer

_FLOAT = "tag:yaml.org,2002:float"
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?", re.ASCII)
_PLAIN_SCALARS = {
    "tag:yaml.org,2002:bool": (re.compile(r"true|True|TRUE|false|False|FALSE"), "tTfF"),
    "tag:yaml.org,2002:int": (re.compile(r"-?(?:0|[1-9][0-9]*)", re.ASCII), "-0123456789"),
    _FLOAT: (_NUMBER, "-0123456789"),
    "tag:yaml.org,2002:null": (re.compile(r"~|null|Null|NULL|"), ["~", "n", "N", ""]),
    "tag:yaml.org,2002:merge": (re.compile(r"<<"), "<"),
}


class Loader(yaml.SafeLoader):
    """A YAML loader for protobuf's JSON mapping. Rejects duplicate keys."""


Loader.yaml_implicit_resolvers = {}


class Dumper(yaml.SafeDumper):
    """Quotes every string that `Loader` or a YAML 1.1 parser would read as another type."""


for _tag, (_pattern, _first) in _PLAIN_SCALARS.items():
    Loader.add_implicit_resolver(_tag, re.compile(rf"(?:{_pattern.pattern})\Z", re.ASCII), _first)
Dumper.add_implicit_resolver(_FLOAT, re.compile(rf"{_NUMBER.pattern}\Z", re.ASCII), "-0123456789")


def _construct_unique_mapping(loader: Loader, node: yaml.MappingNode) -> dict[Any, Any]:
    loader.flatten_mapping(node)
    mapping: dict[Any, Any] = {}
    for key_node, value_node in node.value:
        key = loader.construct_object(key_node, deep=True)
        if not isinstance(key, str):
            raise yaml.constructor.ConstructorError(
                None, None, f"key {key!r} is not a string; quote it", key_node.start_mark
            )
        if key in mapping:
            raise yaml.constructor.ConstructorError(None, None, f"duplicate key {key!r}", key_node.start_mark)
        mapping[key] = loader.construct_object(value_node, deep=True)
    return mapping


def _construct_secret(loader: Loader, node: yaml.Node) -> Secret:
    """Constructs a `!secret` value. Raises ConstructorError unless it is a non-empty scalar."""
    if not isinstance(node, yaml.ScalarNode) or not node.value:
        raise yaml.constructor.ConstructorError(
            None, None, "a !secret value must be a non-empty string", node.start_mark
        )
    return Secret(node.value)


Loader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _construct_unique_mapping)
Loader.add_constructor("!secret", _construct_secret)
Loader.add_constructor("tag:yaml.org,2002:int", lambda _, node: parse_exact_integer(node.value))
