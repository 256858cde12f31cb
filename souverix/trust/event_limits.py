"""The size of a node's event. The agent refuses larger ones, and so does its controller."""

MAX_NAME = 64
"""Most characters of the program, of the type, and of the name of a value."""

MAX_TEXT = 500
"""Most characters of the text: some lines for people. Longer texts belong in the program's own log."""

MAX_VALUES = 16
"""Most named values of an event. Nobody reads more in a timeline."""

MAX_VALUE = 200
"""Most characters of a value, such as a path or a digest."""
