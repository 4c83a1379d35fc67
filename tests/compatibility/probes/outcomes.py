"""The outcome of a probe: the shape of its result, or its failure."""

from uuid import uuid4

CONTENT = "the-content"
#: The field that marks a failure. Its value is an exit code, a status or the name of an error.
FAILURE = "<failure>"
#: A timeout that only a broken release reaches, however busy the machine is.
PATIENCE_S = 120


def shape(value):
    """Replace strings and numbers, which differ from run to run, with their types."""
    if isinstance(value, dict):
        return {str(name): shape(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [shape(item) for item in value[:1]]
    if value is None or isinstance(value, bool):
        return value
    return "number" if isinstance(value, int | float) else type(value).__name__


def failure(kind, message):
    return {FAILURE: kind, "message": message[-300:]}


def has_failed(outcome):
    return isinstance(outcome, dict) and FAILURE in outcome


def attempt(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001 (it is the outcome)
        return failure(
            f"{type(error).__name__} {getattr(error, 'outcome', '')}".strip(), str(error)
        )


def new_key():
    return uuid4().hex


def patient_client(url):
    import stele

    retrying = stele.Retrying(try_timeout_s=PATIENCE_S / 2)
    return stele.Client(url, deadline_s=PATIENCE_S, retrying=retrying)
