"""Join errors. Their messages are shown to the user verbatim."""


class JoinRejected(Exception):
    """The controller rejected the join or is not trusted. Retrying will not help; the message describes the fix."""


class JoinUnavailable(Exception):
    """No controller is currently available to handle the join."""
