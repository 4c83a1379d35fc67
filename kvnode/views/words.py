"""``Finding``: one thing that is wrong, or worth knowing, as data; and all that is said of it.

Nodes tell what they find of themselves, ``kvnode.doctor`` what no single node can know, and
commands what they see on their own host. One table turns the codes into sentences, last of all.

Rules
-----
1. A sentence stands behind the name of whom it is about, and has no full stop. ``each`` is put
   before it if it is true of each of several nodes.
2. It ends with something to do, as it has to be typed. Commands stand between backquotes; how they
   are typed for the cluster in question knows a ``Typing``.
3. In a text, ``{count:write}`` is ``1 write`` or ``2 writes``. A list of numbers becomes a range,
   and a long list of names is cut, but not where it is ``typed``. ``{nodes}`` is for commands that
   take several, ``{node}`` for others.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from enum import Enum
from string import Formatter
from typing import Any, Final, NamedTuple, Protocol

import msgspec

#: Longer lists of names are cut for people, to the first NAMED.
LISTED_MAX: Final = 5
NAMED: Final = 3
#: A command names more, for it has to be pasted: the nodes of `stele up` and the edge.
_TYPED_MAX: Final = 9


class Severity(Enum):
    #: Requests fail, or data is at risk.
    CRITICAL = "critical"
    #: The cluster works with less in reserve, and does not recover by itself.
    WARNING = "warning"
    #: It recovers by itself, or the operator should just know.
    NOTE = "note"


class Finding(msgspec.Struct, frozen=True):
    """What was found, by a code that stays the same from release to release."""

    code: str
    severity: Severity
    #: Whom it is about: ids of nodes, or else such as ``region b`` and ``edge``.
    nodes: list[str]
    #: The numbers, names and texts of others in its sentences.
    values: dict[str, Any] = {}


def grouped(findings: Iterable[Finding]) -> list[Finding]:
    """The same findings for people, who need to read only once what was found of many nodes.

    Those with the same code become one if all their values are the same too, or if there are more
    than LISTED_MAX. A node that has no database is not called down, too: it would not start.
    Programs get everything.
    """
    alike: dict[tuple[str, Severity], list[Finding]] = {}
    findings = list(findings)
    lost = {name for one in findings if one.code.startswith("no-database") for name in one.nodes}
    for one in findings:
        if one.code != "down" or lost.isdisjoint(one.nodes):
            alike.setdefault((one.code, one.severity), []).append(one)
    few: list[Finding] = []
    for its in alike.values():
        is_said_of_each = all(len(one.nodes) == 1 for one in its)
        is_same = all(one.values == its[0].values for one in its)
        is_one = len(its) > 1 and is_said_of_each and (is_same or len(its) > LISTED_MAX)
        few += [_together(its)] if is_one else its
    return few


def _together(its: Sequence[Finding]) -> Finding:
    first = its[0]
    values = {name: _distinct([one.values.get(name) for one in its]) for name in first.values}
    nodes = list(dict.fromkeys(name for one in its for name in one.nodes))
    return Finding(first.code, first.severity, nodes, values)


def _distinct(values: Iterable[object]) -> object:
    every = (one for value in values for one in (value if isinstance(value, list) else [value]))
    found = list(dict.fromkeys(every))
    return found[0] if len(found) == 1 else found


def listed(names: Sequence[str]) -> str:
    """``a1, a2``, or ``a1, a2, a3 and 97 more``."""
    if len(names) <= LISTED_MAX:
        return ", ".join(names)
    return f"{', '.join(names[:NAMED])} and {len(names) - NAMED:,} more"


class Typing(Protocol):
    """Knows how commands must be typed for the cluster in question."""

    def command(self, words: str) -> str:
        """``stele start a2`` in a form that acts on that cluster, between backquotes."""


class Words(NamedTuple):
    severity: Severity
    what: str
    #: What to do: by the value ``kind``, and under the empty text for all others.
    do: Mapping[str, str]
    #: Whether the sentence is about all its nodes together, and not about each.
    together: bool = False


class Message(NamedTuple):
    about: str
    what: str
    do: str
    #: Whether the sentence is true of each of several nodes.
    is_of_each: bool = False

    @property
    def command(self) -> str:
        return next(iter(self.do.split("`")[1::2]), "")

    def __str__(self) -> str:
        return "; ".join(filter(None, (self.found, self.do)))

    @property
    def found(self) -> str:
        """What was found, with the names of whom it is about."""
        return f"{self.about}{':' * self.is_of_each} {self.what}"


def counted(count: int, noun: str) -> str:
    """A number of things: ``1 write`` and ``1,200 writes``."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def duration(duration_s: float) -> str:
    """A duration in its largest fitting unit, rounded: ``90 s`` and ``3 h``."""
    for unit_s, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if duration_s >= 2 * unit_s:
            return f"{duration_s / unit_s:.0f} {unit}"
    return f"{duration_s:.0f} s"


def size(size_bytes: float) -> str:
    """A size in the largest unit that fits, such as ``12 MiB``."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def moment(wall_ms: int) -> str:
    return f"{datetime.fromtimestamp(wall_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}"


_OWN_FILE: Final = "start it with the node file that this cluster has for it"
#: What to do about nodes that refuse each other, by how the reason begins (``kvnode.rpc`` and
#: ``kvnode.trust.listener``). Nodes send each other these texts.
_REMEDIES: Final = {
    "cluster secret": "start it with the same cluster.secret as the others",
    "cluster id": "start it with the same cluster.toml as the others: this is another cluster's",
    "protocol version": "their releases are too far apart: upgrade the older one, by way of each "
    "release between them",
    "layouts": "start it with the same cluster.toml as the others: copies, partitions or nodes "
    "differ there",
    "no handshake": "it hangs, or another program has its RPC port: restart it",
    "its certificate has expired": "`stele renew` makes new certificates",
    "its certificate is not valid yet": "set its clock right, and see that a time service runs",
    "its certificate is": _OWN_FILE,
    "it shows no certificate": _OWN_FILE,
    "it does not accept this operator": "`stele operator new NAME` makes a file that counts, where "
    "ca.key is kept",
    "it does not accept": "its log says why; `stele renew` makes new certificates",
    "the name of its host": "see that the name server knows it, or use its address instead",
    "one side speaks TLS": "start all with the node files of the same cluster",
    "it takes only TLS": "name its secure cluster, as in `stele --cluster DIR status`",
}
OTHER_REMEDY: Final = "see that all were started with the same cluster.toml, and its right ports"


def remedy(reason: str) -> str:
    """What to do about a node that others refuse for this reason."""
    if "shows the certificate of" in reason:
        return _OWN_FILE
    return next((do for why, do in _REMEDIES.items() if reason.startswith(why)), OTHER_REMEDY)


#: Severity, code and sentence of each finding, and behind ``>`` what to do. Where that depends on
#: the value ``kind``, the kind stands before it. A star: the sentence is about all nodes together.
_TABLE: Final = """
# What is seen of a process from outside.
critical down: is down
  > `stele start {nodes}` starts it; if it ended by itself, `stele logs {nodes}` says why
critical taken: is down, and {why}
  > stop that one, or give one of them other ports
critical hangs: runs but does not answer ({why})
  > `tail {log}` shows what it last said
critical silent: does not answer ({why})
  > `stele start {nodes}` starts it, `stele restart {nodes}` if it hangs
critical barred: can't be asked: {why}
  > {remedy}
critical moved: can't be reached: {why}
  > `stele replace {node}=HOST` tells all where it is
critical swallowed: takes a connection on port {port}, and then nothing comes
  > see whether the way there drops long packets (`ping -M do -s 1472 {host}` must be answered); if
    not, it hangs, and `stele restart {nodes}` helps
critical unreachable: can't be reached: no answer from {host} on port {port}
  > see that the host is up, and that no firewall keeps the port closed
critical unknown-host: can't be reached: nobody here knows the name {host}
  > see that the DNS or /etc/hosts has it
critical no-route: can't be reached: there is no way to {host}
  > see that the host is up, and look at the network
critical broken-off: breaks off the connection
  > `stele logs {nodes}` says why, and `stele restart {nodes}` may help
critical heard: can't be asked from here, though {others} can
  > look at the network and the firewalls between here and {host}
critical not-ready: is not ready: {reasons}
  > it recovers by itself as soon as enough others run and reach it
  clock> it recovers by itself as soon as its clock is corrected; `stele clocks` shows all clocks
warning draining: is not ready: draining, as an operator asked
  > `stele drain --back {nodes}` has it serve again
warning drained: is not ready: drained, as an operator asked
  > `stele stop {nodes}` stops it, `stele drain --back {nodes}` has it serve again
note stopping: is about to stop, and serves until then
  > `stele start {nodes}` starts it again
note outside: takes no part in region {region}: it was not let in yet, or it has left
  > `stele layout` shows whether it is staged; if it has left, stop it, and `stele forget {nodes}`
    takes it out of the cluster file
critical edge-idle: has no node to send requests to
  > bring the nodes up
warning edge-skips: sends nothing to {others}, though ready
  > if it stays so, look at the network between the edge and there
# What nodes find of themselves.
critical disk: is low on disk: it refuses creates until space is freed
  > free space on its disk, or add some; it recovers without a restart
warning commits: has a slow disk: each write takes {commit_s:.1f} s
  > look at the disk's health, and at what else uses it
warning lag: answers late: its event loop lags {lag_s:.1f} s
  > `stele top` shows what it is asked for; look what else its machine does
warning connections: {why}
  > have clients use a connection for many requests, raise `connections_max` in [http] of the
    cluster file, or add nodes
warning memory: {why}
  > `stele top` shows what is asked for; have clients send fewer operations at a time, and give the
    node more memory
warning certificate: {why}
  > `stele renew {nodes}` makes a new one, without a restart
  operator> `stele renew` makes a new one, where ca.key is kept
  clients> replace the files that [tls] of its cluster file names; it notices by itself
  refused> put files there that fit together; it notices by itself
  authority> an authority can't be renewed: move the documents to a new cluster in time; `stele
    cluster new` makes one
warning provider: {why}
  > see that this host reaches the provider; the node asks again by itself
warning openness: is open to everybody who can reach it: the cluster file says insecure = true
  > let only trusted machines reach its ports, or make a secure cluster: `stele cluster new`
warning clock: has a clock that is {apart_s:.1f} s from those of {others}
  > set it right, and see that a time service runs; expiry and purge rely on clocks that are within
    {most_s:g} s
warning clock-ahead: has a clock that jumped ahead by {jump_s:duration}: documents expire by the new
    time, but none is removed early for another {left_s:duration}
  > if the new time is wrong, correct the clocks before then; if it is right, wait, or run `stele
    clocks --confirm`
critical clock-back: has a clock that jumped back by {jump_s:duration}: it rejects documents with a
    TTL for another {left_s:duration}
  > if the new time is wrong, correct the clocks; if it is right, run `stele clocks --confirm`
note downtime: was down for {jump_s:duration} by its clock: what expired meanwhile stays on disk for
    another {left_s:duration}
  > check the date; if it is right, wait, or run `stele clocks --confirm`
warning copy: runs on files that were copied there, as was found at {at_ms:moment} UTC, and no node
    that ran meanwhile can say that they are the latest: old ones lack what was created since, and
    serve what was deleted since
  > if there are newer files, put them back; if there is a newer backup, `stele restore BACKUP`
    brings back what was created, and deletes again what was deleted; then say so: `stele trust
    --yes {node}`
warning damage: has found {count:damaged record}, and replaced all of them
  > look at the disk's health
critical damage-left: has found {count:damaged record}, and replaced {replaced} of them
  > bring all other owners up, and wait
critical removals: has removed {count:document} still alive on another node
  > keep the logs (`purge.contradicted` names them) and report this as a bug
warning orphans: holds back old copies of {count:document} that no owner knows
  > clients don't see them; look whether an old backup was restored there: /admin/quarantine on its
    operations listener lists them
note quarantine: holds back old copies of {count:document}, and asks other nodes whether they were
    deleted
  > wait, with all owners up
note conflicts: met {count:key} with two bodies each: one is lost
  > /admin/conflicts on its operations listener lists them; clients must use a new key for each
    body, or create with consistency=each_quorum
warning comparisons: has not compared its copies with those of {others} for {for_s:duration}
  > see that all of them run, then `stele repair {nodes}`
warning purge: has held up the purge of deleted documents for {for_s:duration} ({kind})
  > see that it runs and reaches the others, or replace it
  fenced> wait, with all nodes up: it is being rebuilt from them
  floor> wait: it has yet to learn from the others what was removed before
  differs> run `stele repair {nodes}`: deletions there and elsewhere are not the same yet
  hints> bring up those that it keeps writes for: `stele hints` names them
  outbox> bring the region back that has yet to get its writes: `stele status` names it
  clock> set its clock right, or run `stele clocks --confirm` if it has jumped to the right time
  layout> wait until the change of owners has ended: `stele layout` shows how far it is
  minority> bring a majority of the owners of its partitions up
warning warning: {why}
  > its log says more; a newer release says what to do
# What no single node can know.
critical hellos: can't talk with {others}: {why}
  > {remedy}
warning returned: was replaced, and its former host {host} tries to come back: the others refuse it
  > keep it off: `ssh {host} systemctl disable --now stele`
warning links*: don't reach each other on {ports:port}, though all run
  > look at the network and the firewalls between {hosts}; each node then gets by itself what it
    lacks
warning links-of: does not reach {others} on {ports:port}, though all run
  > look at the network and the firewalls between {hosts}; each node then gets by itself what it
    lacks
note hints: lacks {count:write}, which others keep for it
  > they are delivered by themselves while it is up, has room on its disk, and reaches {others}
note owed: is to compare {count:partition} with {others}, for which it has dropped writes
  > wait: that is done when all of them are up
warning rebuild: rebuilds {count:partition} from its peers
  > wait, and keep its peers up; they answer in its place
critical copies-silent*: may alone have {count:partition}, and can't be asked: all other owners have
    lost what they had, or doubt it, and wait
  > `stele start {nodes}`; if that is in vain, `stele trust {fullest}` goes on without what only
    they had
critical copies-doubted*: are all owners of {count:partition}, and each has lost what it had, or
    doubts it: none can be rebuilt from another
  > choose the one with the best disk: `stele trust {fullest}`
warning settings: has other settings than {others}: {keys}
  > make them the same in its file, then `stele restart {nodes}`
note backup: have no whole backup that is newer than {for_s:duration}
  > `stele backup DIRECTORY` makes one
note no-backup: have no whole backup that is known
  > `stele backup DIRECTORY` makes one
# Regions.
critical region-silent: can't be reached from here: none of {names} answers
  > see that its hosts are up, and look at the network and the firewalls on the way there
critical region-lost: can't be reached from here: none of {names} answers; {others} can't either,
    since {since_ms:moment} UTC
  > see that its hosts are up, and look at the network and the firewalls on the way there; if it is
    lost for good, `stele region gone {region}` has the others go on without it
warning region-cut-off: reaches no node of region {region} since {since_ms:moment} UTC; it keeps
    {count:write} for it, and deletions stay on all disks
  > see that region {region} is up, and look at the network and the firewalls between them
    ({ports:port}); each then gets everything by itself
warning region-behind: lacks what {slowest} wrote in the last {lag_s:duration}: the watermark of
    region {region} stands still
  > bring {slowest} up, or replace it; if it runs, look at its log, and at the network to it
warning region-log: has a log of writes for region {region} that is {fullness:.0%} full
  > bring region {region} back; beyond 100% the oldest are dropped, and whole partitions compared in
    their place, which takes longer and loses nothing
note region-owed: owes region {region} a comparison of {count:partition}
  > wait: they are compared when all owners are up
critical regions-gone*: have given each other up, so no node serves anything
  > `stele region back {region}`, then the same for the others; after that, `stele doctor` says
    which node they can be rebuilt from
warning region-gone-unheard: was given up, and {names} may not have heard it: purges wait for that
  > bring {names} up, or the network to them
warning region-gone-runs: was given up, so what runs there serves nothing: {names}
  > `stele region back {region}` has it rebuilt from another region
note region-gone: was given up: nothing waits for it
  > if it is lost for good, `stele forget {names:typed}` takes it out of the cluster file; `stele
    region back {region}` when it has nodes again
note layout: is moving {left} of {count:replica}: {phase}
  > wait: it goes on by itself; `stele layout --watch` shows how far it is
note zones: has nodes only in zones {zones}, so {count} of the {copies} copies of each document
    share a zone, and an outage of that zone leaves no majority
  > add a node in another zone; `stele layout` lists the zones
warning layout-waits: changes its owners no further: {names} must take part
  > `stele start {names:typed}`, or `stele replace {names:typed}` if the disk is lost
warning layout-stuck: has changed its owners no further for {for_s:duration}: {slowest} has {left}
    left
  > bring all nodes up that {slowest} talks with; a region that is lost is given up by `stele region
    gone`
# What became of a repair.
note begun: begins: {count:comparison} of partitions
note repaired: compared {count:,} copies of partitions with its peers'; sent {pushed:document},
    fetched {pulled:,}
# Databases on the host on which the command runs.
critical removed: writes to a database that was removed under it, and will lose all that
  > `stele restart {nodes}` has it use the one that is there now
critical no-database: has no database in {directory}
  > bring the disk back, or a copy of it; if there is none, `stele replace {nodes}` rebuilds it from
    the other nodes
critical no-databases*: have no database in {directory}
  > bring the disks back, or copies of them; without one, `stele up --var NEW --like {root}` makes a
    cluster that `stele restore BACKUP --var NEW` fills
warning recoverable: put its database aside for no more than a write that a power cut left
    unfinished; all else is whole, in {directory}
  > `stele recover` takes it back, with documents that may be nowhere else, and starts the cluster
note aside: has an old database in {directory}
  > remove it when all nodes are well
"""


def _read(table: str) -> Iterator[tuple[str, Words]]:
    for row in re.split(r"\n(?=\w)", re.sub(r"(?m)^#.*\n", "", table).strip()):
        head, *help_ = re.split(r"\n  (?=[\w-]*> )", row)
        kind, what = _one_line(head).split(": ", 1)
        severity, code = kind.split()
        do = {one: text for one, _, text in (_one_line(each).partition("> ") for each in help_)}
        yield code.rstrip("*"), Words(Severity(severity), what, do, code.endswith("*"))


def _one_line(text: str) -> str:
    return " ".join(text.split())


WORDS: Final = dict(_read(_TABLE))


def found(code: str, *nodes: str, severity: Severity | None = None, **values: object) -> Finding:
    """A finding about some nodes, as severe as its code unless something else is said."""
    return Finding(code, severity or WORDS[code].severity, list(nodes), values)


class _Texts(Formatter):
    """Writes values by rule 3."""

    def format_field(self, value: object, spec: str) -> str:
        if not isinstance(value, list):
            return _text(value, spec)
        if spec == "port":
            return f"port{'s' * (len(value) > 1)} {', '.join(map(str, value))}"
        if spec == "typed":
            return " ".join(value)
        if value and all(isinstance(one, int | float) for one in value):
            least = f"{min(value):,}" if _is_noun(spec) else _text(min(value), spec)
            return f"{least} to {_text(max(value), spec)}"
        return listed([_text(one, spec) for one in value])


def _text(value: Any, spec: str) -> str:  # noqa: ANN401 (whatever a finding has)
    if spec in _UNITS:
        return _UNITS[spec](value)
    return counted(value, spec) if _is_noun(spec) else format(value, spec)


def _is_noun(spec: str) -> bool:
    return spec not in _UNITS and len(spec) > 1 and spec.replace(" ", "").isalpha()


_UNITS: Final[Mapping[str, Callable[[Any], str]]] = {
    "duration": duration,
    "moment": moment,
    "port": "port {}".format,
    "typed": str,
}


_TEXTS: Final = _Texts()
_TYPED: Final = re.compile(r"`([^`]*)`")
#: Options that choose a cluster.
_CHOICE: Final = re.compile(r"--var|--cluster")


def worded(finding: Finding, typing: Typing | None = None) -> Message:
    """A finding as sentences, with commands for the default cluster unless ``typing`` is given."""
    is_of_each = False
    try:
        what, do, is_of_each = _sentences(finding)
    except (LookupError, TypeError, ValueError):
        # A node of another release has told it.
        values = ", ".join(f"{name}={value}" for name, value in finding.values.items())
        what, do = f"reports {finding.code} ({values})", "a newer release of this program knows it"
    do = pasteable(do, typing) if typing else do
    return Message(listed(finding.nodes), what, do, is_of_each)


def _sentences(finding: Finding) -> tuple[str, str, bool]:
    nodes, words = finding.nodes, WORDS[finding.code]
    is_of_each = len(nodes) > 1 and not words.together
    typed = nodes if len(nodes) <= _TYPED_MAX else nodes[:1]
    values = {"nodes": " ".join(typed), "node": nodes[0], **finding.values}
    if "why" in values:
        values["remedy"] = remedy(_first(values["why"]))
    do = words.do.get(_first(values.get("kind", "")), words.do.get("", ""))
    if is_of_each and ("{node}" in do or (len(typed) < len(nodes) and "{nodes}" in do)):
        do += "; the others likewise"
    what = f"{'each ' * is_of_each}{words.what}"
    return _TEXTS.vformat(what, (), values), _TEXTS.vformat(do, (), values), is_of_each


def _first(value: Any) -> str:  # noqa: ANN401 (as above)
    return str(value[0] if isinstance(value, list) else value)


def pasteable(text: str, typing: Typing) -> str:
    """The text with each command between backquotes as it must be typed."""

    def typed(found: re.Match[str]) -> str:
        program, *rest = found[1].split() or [""]
        # Others are of another program, or name their cluster already.
        is_ours = program == "stele" and rest and not any(map(_CHOICE.match, rest))
        return typing.command(found[1]) if is_ours else found[0]

    return _TYPED.sub(typed, text)


class EndingCertificate(msgspec.Struct, frozen=True):
    #: Whose: ``node``, ``clients`` (what clients see, if it is another) or ``authority``. Or
    #: ``refused``: files that were to take the place of one.
    of: str
    #: What is wrong, as a sentence that begins with the name of the process.
    what: str
    has_ended: bool


def ending(of: str, has: str, left_s: float, warned_s: float) -> EndingCertificate | None:
    """Report a certificate that ends soon; None if that is not worth a warning.

    Args:
        has: How its owner and the certificate belong together, such as "has a certificate".
        warned_s: How long before the end it is.
    """
    if left_s <= 0:
        return EndingCertificate(of, f"{has} that has expired", True)
    if left_s < warned_s:
        return EndingCertificate(of, f"{has} that ends in {left_s / 86_400:.0f} days", False)
    return None


def certificate_findings(name: str, ending: Iterable[EndingCertificate]) -> Iterator[Finding]:
    """The same as findings about a node, or about the file of an operator."""
    for one in ending:
        severity = Severity.CRITICAL if one.has_ended else Severity.WARNING
        yield found("certificate", name, severity=severity, kind=one.of, why=one.what)
