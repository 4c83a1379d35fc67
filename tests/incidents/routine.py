"""The manual's routine commands, which must print no warning on a healthy cluster."""

import re

from tests.incidents.table import incident

#: In this order. The commands after a plus sign need a secure cluster.
_COMMANDS = """
    status; doctor; layout; ring; hints; clocks; upgrade status; top --once
    put --key routine --subject routine; get --key routine; export routine.jsonl
    rm --key routine; recover --since 1m --dry-run; erase --subject routine
    put --key once; take --key once; secret create --purpose login --ttl 60
    config get; config set http.connections_max 5000; config unset http.connections_max
    backup verify BACKUP; backup verify BACKUP --live; restore BACKUP; repair
    restart a1; clocks
    + token new routine --tenant routine --file routine.token; + token renew routine.token
    + token list; + token revoke routine; + renew; + rotate start; + rotate status; + rotate finish
"""


_WARNING_PATTERN = re.compile(
    r"(?m)^(stele:|warning|critical).*|.*(old operator file|backup host).*"
)


@incident("routine", "up secure-up serve hosts service grown terminal-grown")
def routine_commands(site):
    warnings = []
    for command in filter(None, map(str.strip, re.split("[;\n]", _COMMANDS))):
        if site.is_secure or not command.startswith("+"):
            words = command.removeprefix("+").replace("BACKUP", site.backup).split()
            printed = site.stele(*words, content="text")
            warnings += [
                (" ".join(words), line[0])
                for line in _WARNING_PATTERN.finditer(printed)
                if not _applies(site, " ".join(words), line[0])
            ]
    assert warnings == []


def _applies(site, command, warning):
    if command.startswith("recover"):
        return "had a key" in warning
    if command == "renew":
        return not site.is_served and "backup host" in warning
    return command == "rotate start" and "Replace every copy" in warning
