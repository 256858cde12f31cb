"""Size limits for node events, enforced by both the agent and the controller."""

MAX_NAME_LENGTH = 64
"""Maximum length of an event's program name, type and value names, in characters."""

MAX_TEXT_LENGTH = 500
"""Maximum length of an event's text, in characters. Longer output belongs in the application's own log."""

MAX_VALUES = 16
"""Maximum number of named values per event, which keeps timelines readable."""

MAX_VALUE_LENGTH = 200
"""Maximum length of a value, such as a path or digest, in characters."""
