"""``stele secret``: creates, takes, queries and withdraws secrets.

Other users of a machine can see a command's arguments, and shells save them. So each command also
accepts its content, ticket or handle on standard input, and no error message quotes one.
"""

import os
import sys
from contextlib import closing
from io import BytesIO
from typing import Annotated, Any, Final

import msgspec
import typer

from cluster.commands.access import DocumentInvocation, PatienceOption, explain_client_errors
from cluster.commands.documents import NoRepeatOption, check_output_before_take, print_taken
from cluster.commands.options import (
    ClusterDirectoryOption,
    OutputFormat,
    OutputOption,
    TenantOption,
)
from cluster.commands.selection import decode_as_utf_8
from cluster.commands.times import future_time, show_time
from cluster.errors import CommandError, UsageError
from cluster.terminal import print_json, print_stderr
from cluster.times import Time, as_datetime
from docservice.client import secret_wire
from docservice.client.arguments import CONTENT_BYTES_MAX
from docservice.client.wire import TICKET_PREFIX, Answer, Request
from kvnode.config.commands import DEFAULT_CLUSTER_DIRECTORY
from kvnode.config.encodings import UnreadableFileError, decode_text

#: More than any ticket has, so that the rest of a wrong file need not be read.
_TICKET_BYTES_MAX: Final = 4096
#: The statuses that prove that nobody has received a secret, or ever will.
_UNREAD_STATUSES: Final = ("withdrawn", "expired")
_WITHDRAWAL_FAILURES: Final = {
    "taken": "the secret was taken before it could be withdrawn. Assume that somebody has read it.",
    "waiting": "the secret is still waiting. Repeat the command.",
    "unknown": "the secret is gone, but it is not known whether somebody has read it. If it has "
    "only just expired, repeat the command in a few seconds.",
}


class SecretInvocation(DocumentInvocation):
    """Holds the options of the commands for secrets, which have no consistency level."""

    def __init__(
        self,
        var: ClusterDirectoryOption = DEFAULT_CLUSTER_DIRECTORY,
        output: OutputOption = OutputFormat.TABLE,
        tenant: TenantOption = "",
        retry_for_s: PatienceOption = 10.0,
    ) -> None:
        super().__init__(var, output, None, tenant, retry_for_s)

    def send(self, request: Request) -> Answer:
        """Send a request with retries. Raises SteleError."""
        with closing(self.open_client()) as client:
            return client.send(request)


def create(
    call: SecretInvocation,
    purpose: Annotated[
        str,
        typer.Option(
            metavar="TEXT",
            help="What the secret is for, such as login. Its ticket works only with the same "
            "purpose. The purpose is not encrypted.",
        ),
    ],
    content: Annotated[
        str | None,
        typer.Argument(metavar="[CONTENT]", help="The secret itself (default: standard input)."),
    ] = None,
    ttl: Annotated[
        int | None, typer.Option(metavar="SECONDS", help="TTL: seconds until the secret expires.")
    ] = None,
    expires_at: Annotated[
        Time | None,
        typer.Option(
            metavar="TIME",
            help="When the secret expires, such as 1h, 'tomorrow 09:00 local' or "
            "2030-12-31T23:59 (UTC).",
            parser=future_time,
        ),
    ] = None,
    subjects: Annotated[
        list[str] | None,
        typer.Option(
            "--subject",
            metavar="SUBJECT",
            help="A person whose data the secret holds, such as user:42, for `stele erase "
            "--subject`. May be repeated.",
        ),
    ] = None,
    empty: Annotated[bool, typer.Option("--empty", help="Allow an empty or blank secret.")] = False,
) -> None:
    """Store a secret, and print the ticket that opens it once.

    Needs --ttl or --expires-at. Standard input is stored byte for byte, and unlike an argument, it
    stays out of the process list and the shell's history.

    The handle, which can only query or withdraw the secret, goes to standard error. With -o json,
    prints both.
    """
    if ttl is None and expires_at is None:
        raise UsageError("a secret must expire. Add --ttl SECONDS or --expires-at TIME.")
    show_time(call, "--expires-at", expires_at)
    expiry = as_datetime(expires_at.at_ms) if expires_at else None
    data = _read_content(content)
    if not (empty or data.strip()):
        raise UsageError("the secret is empty. Pass --empty to store it anyway.")
    names = [decode_as_utf_8(subject, "--subject") for subject in subjects or ()]
    with explain_client_errors("it is safe to repeat the command"):
        request = secret_wire.create_request(data, _decoded(purpose), ttl, expiry, names)
        response = call.send(request)
        created = secret_wire.created_in(response)
    fields = _fields_of(response)
    call.write(fields, created.ticket)
    if not call.is_json:
        print_stderr(
            f"stored in region {created.home} until {fields['expires_at']}; to query or withdraw "
            f"it, keep this handle:\n  {created.handle}"
        )


def take(
    call: SecretInvocation,
    purpose: Annotated[
        str, typer.Option(metavar="TEXT", help="The purpose that the secret was created with.")
    ],
    ticket: Annotated[
        str | None,
        typer.Argument(metavar="[TICKET]", help="The secret's ticket (default: standard input)."),
    ] = None,
    no_repeat: NoRepeatOption = False,
) -> None:
    """Print a secret and erase it, so that it can be read only once.

    Even with concurrent requests, at most one caller gets the secret. A wrong ticket, purpose or
    tenant erases nothing. With -o json, also prints the secret's times.
    """
    given = _read_ticket(ticket, "ticket")
    check_output_before_take("secret")
    with explain_client_errors():
        request = secret_wire.take_request(given, _decoded(purpose), repeatable=not no_repeat)
        response = call.send(request)
        taken = secret_wire.taken_in(response)
    print_taken(call, response, taken)


def status(
    call: SecretInvocation,
    handle: Annotated[
        str | None,
        typer.Argument(
            metavar="[HANDLE]",
            help="The secret's handle, or with --purpose its ticket (default: standard input).",
        ),
    ] = None,
    purpose: Annotated[
        str | None, typer.Option(metavar="TEXT", help="The purpose of a ticket.")
    ] = None,
) -> None:
    """Print a secret's status: waiting, taken, withdrawn, expired or unknown.

    The secret stays as it is. "taken" does not prove that the taker has received it, and "unknown"
    may be any of the others. With -o json, also prints the secret's times.
    """
    given = _read_ticket(handle, "handle" if purpose is None else "ticket")
    if given.startswith(TICKET_PREFIX) and purpose is None:
        raise UsageError("a ticket needs its purpose. Add --purpose TEXT, or pass the handle.")
    with explain_client_errors():
        request = secret_wire.status_request(given, purpose and _decoded(purpose))
        response = call.send(request)
        found = secret_wire.status_in(response)
    call.write(_fields_of(response), found)


def withdraw(
    call: SecretInvocation,
    handle: Annotated[
        str | None,
        typer.Argument(metavar="[HANDLE]", help="The secret's handle (default: standard input)."),
    ] = None,
) -> None:
    """Erase a secret before anybody takes it, and print its status.

    Exits with code 0 if nobody has received the secret, or ever will: it is withdrawn, now or
    earlier, or has expired. Otherwise exits with code 1.
    """
    given = _read_ticket(handle, "handle")
    with explain_client_errors("it is safe to repeat the command"):
        response = call.send(secret_wire.withdrawal_request(given))
        has_won, found = secret_wire.has_won_in(response), secret_wire.status_in(response)
    if call.is_json:
        print_json({"withdrawn": has_won, "status": found})
    if found not in _UNREAD_STATUSES:
        raise CommandError(_WITHDRAWAL_FAILURES[found])
    if not call.is_json:
        typer.echo(found)


def _decoded(purpose: str) -> str:
    return decode_as_utf_8(purpose, "--purpose")


def _fields_of(response: Answer) -> dict[str, Any]:
    return msgspec.json.decode(response.body, type=dict[str, Any])


def _read_content(argument: str | None) -> bytes:
    if argument not in (None, "-"):
        return os.fsencode(argument or "")
    if _is_stdin_a_terminal():
        print_stderr("Type the secret, and end it with Ctrl-D.")
    if len(data := _read_stdin(CONTENT_BYTES_MAX + 1)) > CONTENT_BYTES_MAX:
        raise UsageError(
            f"standard input has more than {CONTENT_BYTES_MAX:,} bytes, which no cluster accepts. "
            "Encrypt the file, and share its key instead."
        )
    return data


def _read_ticket(argument: str | None, name: str) -> str:
    """Return the ticket or the handle from the argument, a prompt or standard input."""
    if argument not in (None, "-"):
        text = argument or ""
    elif _is_stdin_a_terminal():
        text = typer.prompt(name.capitalize(), hide_input=True, err=True)
    else:
        text = _decode_saved_ticket(_read_stdin(_TICKET_BYTES_MAX), name)
    if not text.strip():
        raise UsageError(f"the {name} is missing. Pass it on standard input, or as the argument.")
    return text.strip()


def _decode_saved_ticket(content: bytes, name: str) -> str:
    try:
        return decode_text(content, errors="replace")
    except UnreadableFileError:
        raise UsageError(f"standard input is not text. Pass only the {name}.") from None


def _is_stdin_a_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _read_stdin(bytes_max: int) -> bytes:
    # When the shell has closed standard input (<&-), Python has none.
    return (getattr(sys.stdin, "buffer", None) or BytesIO()).read(bytes_max)
