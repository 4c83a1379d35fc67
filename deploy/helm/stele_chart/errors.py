"""Errors that the controller reports in its log and through its readiness probe."""


class Transient(Exception):
    """A step failed, and may succeed when it is retried."""


class Blocked(Exception):
    """The controller cannot continue until an operator acts. The message names the fix."""
