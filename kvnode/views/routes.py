"""The routes of the admin API, declared once for the nodes and for the ``stele`` command.

A node attaches a handler to each route (``kvnode.admin.actions``). A command calls the route to
build a ``Request``, and sends that through ``cluster.admin.cluster``.
"""

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Literal
from urllib.parse import quote, urlencode

import msgspec

from kvnode.topology.formats import UpgradeView
from kvnode.views.releases import Release


class _LazyViews:
    """Imports a module of this package on first use. All of them would slow down `stele get`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> object:
        return getattr(import_module(self._name), attribute)


if TYPE_CHECKING:
    from kvnode.views import (
        access_log,
        backup,
        credentials,
        erasure,
        follower,
        former_disks,
        layout,
        members,
        nodes,
        recovery,
        settings,
        traces,
    )
else:
    access_log = _LazyViews("kvnode.views.access_log")
    follower = _LazyViews("kvnode.views.follower")
    recovery = _LazyViews("kvnode.views.recovery")
    backup, credentials, erasure, former_disks, layout, members, nodes, settings, traces = (
        _LazyViews(f"kvnode.views.{name}")
        for name in (
            "backup",
            "credentials",
            "erasure",
            "former_disks",
            "layout",
            "members",
            "nodes",
            "settings",
            "traces",
        )
    )

ADMIN_PATH_PREFIX: Final = "/admin/"
DEFAULT_TIMEOUT_S: Final = 5.0
#: Nodes pause between the pages of a backup, so a response may be slow, especially under load.
_BACKUP_TIMEOUT_S: Final = 30.0
#: In a large cluster, the node must first connect to every member.
_UPGRADE_TIMEOUT_S: Final = 45.0
#: The node may have to wait for an unresponsive peer in each step of an erasure.
_ERASURE_TIMEOUT_S: Final = 60.0


class AdminRoute[Response](msgspec.Struct, frozen=True):
    """A method and a path on the operations port, with the type of the response."""

    method: Literal["GET", "POST", "DELETE"]
    #: May have ``{parameters}``.
    path: str
    response_type: Callable[[], type[Response]]
    timeout_s: float = DEFAULT_TIMEOUT_S
    #: Whether a node may reject a request that its peers would accept, for example because it is
    #: leaving its region or has a wrong clock.
    fails_over_on_rejection: bool = False

    def __call__(
        self, *parameters: str, body: object = None, query: Mapping[str, object] | None = None
    ) -> Request[Response]:
        """Build a request with the path's parameters, in order."""
        segments = self.path.split("/")
        positions = [at for at, segment in enumerate(segments) if segment.startswith("{")]
        for at, parameter in zip(positions, parameters, strict=True):
            segments[at] = quote(parameter, safe="")
        return Request(self, "/".join(segments) + (f"?{urlencode(query)}" if query else ""), body)


class Request[Response](msgspec.Struct, frozen=True):
    """A request that can be sent to any number of nodes."""

    route: AdminRoute[Response]
    #: The path and the query string.
    target: str
    #: Bytes are sent unchanged, and other values as JSON.
    body: object = None


def _get[Response](
    path: str, response: Callable[[], type[Response]], timeout_s: float = DEFAULT_TIMEOUT_S
) -> AdminRoute[Response]:
    return AdminRoute("GET", ADMIN_PATH_PREFIX + path, response, timeout_s)


def _post[Response](
    path: str, response: Callable[[], type[Response]], timeout_s: float = DEFAULT_TIMEOUT_S
) -> AdminRoute[Response]:
    return AdminRoute("POST", ADMIN_PATH_PREFIX + path, response, timeout_s)


def _delete[Response](path: str, response: Callable[[], type[Response]]) -> AdminRoute[Response]:
    return AdminRoute("DELETE", ADMIN_PATH_PREFIX + path, response)


def _erasure[Response](path: str, response: Callable[[], type[Response]]) -> AdminRoute[Response]:
    return AdminRoute("POST", ADMIN_PATH_PREFIX + path, response, _ERASURE_TIMEOUT_S, True)


def _object() -> type[dict[str, Any]]:
    return dict[str, Any]


def _job() -> type[nodes.AdminJobProgress]:
    return nodes.AdminJobProgress


def _tokens() -> type[nodes.TokensAndQuotasView]:
    return nodes.TokensAndQuotasView


def _followed() -> type[follower.FollowedBackupView]:
    return follower.FollowedBackupView


#: The query that omits the healthy members from a response (``kvnode.admin.reports``).
BRIEF: Final = {"brief": ""}

# State
#: Needs no credentials, so a response does not show that the node accepts the operator.
READINESS = AdminRoute("GET", "/readyz", lambda: nodes.Readiness)
#: Every release has this route, so it identifies a node that is too old for the others.
VERSION = AdminRoute("GET", "/version", lambda: Release)
SNAPSHOT = AdminRoute("GET", "/ui/glance", lambda: nodes.NodeStatusSnapshot)
CLUSTER = _get("cluster", lambda: members.ClusterView)
STATUS = _get("status", lambda: nodes.NodeStatus)
MEMBERS = _get("members", _object)
RING = _get("ring", lambda: nodes.RingView)
HINTS = _get("hints", lambda: nodes.HintedHandoffView)
LIFECYCLE = _get("lifecycle", lambda: nodes.RecordLifecycleView)
QUARANTINE = _get("quarantine", _object)
CONFLICTS = _get("conflicts", _object)
EVENTS = _get("events", lambda: bytes)
TRACES = _get("traces", lambda: traces.TracesView)
TRACE = _get("traces/{id}", lambda: traces.TracesView)
JOBS = _get("jobs", _object)
JOB = _get("jobs/{id}", _job)
CANCEL_JOB = _delete("jobs/{id}", _job)

# Settings, clocks and upgrades
SETTINGS = _get("settings", lambda: settings.SettingsView)
CHANGE_SETTINGS = _post("settings", lambda: settings.SettingsView)
CLOCK = _get("clock", lambda: nodes.ClockView)
CONFIRM_CLOCK = _post("clock/confirm", lambda: nodes.ClockView)
UPGRADE = _get("upgrade", lambda: UpgradeView, _UPGRADE_TIMEOUT_S)
#: Finalizes only up to the format whose number is the body, for ``stele restore``.
RAISE_FORMAT = _post("upgrade/format", lambda: UpgradeView, _UPGRADE_TIMEOUT_S)
FINALIZE_UPGRADE = _post("upgrade/finalize", lambda: UpgradeView, _UPGRADE_TIMEOUT_S)

# Documents
OWNERS = _get("owners/{document_id}", lambda: nodes.DocumentReplicasView)
TENANT_OWNERS = _get("tenants/{tenant}/owners/{document_id}", lambda: nodes.DocumentReplicasView)
RECOVER = _post("recover/{document_id}", lambda: nodes.RecoveredDocumentView)
TENANT_RECOVER = _post(
    "tenants/{tenant}/recover/{document_id}", lambda: nodes.RecoveredDocumentView
)
#: Lists one page of the node's stored ids that were deleted in a period.
RECOVERY_CANDIDATES = _post("recoveries/candidates", lambda: recovery.Candidates, _BACKUP_TIMEOUT_S)
#: Recovers up to 100 of those ids, and returns each one's result.
RECOVERIES = _erasure("recoveries", lambda: recovery.Recoveries)
#: Searches all nodes for an ``id`` or a ``key`` of a ``tenant``, and changes nothing. With
#: ``with_generation``, it also returns the key's newest generation.
LOOKUP = _erasure("lookup", lambda: erasure.DocumentLookup)
ERASE = _erasure("erase", lambda: erasure.ErasureReceipt)
#: Erases up to 500 ``documents`` of a set. ``erasure`` is 32 random hexadecimal digits, the same
#: for each ``page``, and pages are numbered from 0. With ``is_replay``, a key that is not found
#: stays free.
ERASE_DOCUMENTS = _erasure("erasures/documents", lambda: erasure.ErasedDocuments)
ERASE_SUBJECT = _erasure("erasures/subject", lambda: erasure.ErasureStatus)
ERASE_TENANT = _erasure("erasures/tenant", lambda: erasure.ErasureStatus)
#: Checks up to 500 ``receipts`` of the HTTP API, and returns an error or "" for each.
VERIFY_RECEIPTS = _erasure("erasures/verify", lambda: erasure.VerifiedReceipts)
#: Verifies a subject's ``receipt``, and starts its erasure again with the original cutoff.
REPLAY_ERASURE = _erasure("erasures/replay", lambda: erasure.ErasureStatus)
#: For a set, pass ``pages`` after its last page: the nodes then erase the set from their files. If
#: a node is ``interrupted``, send the pages again.
ERASURE_STATUS = _erasure("erasures/status", lambda: erasure.ErasureStatus)
#: The process's run, which is empty if its log is off, its number of lines, and its last lost line.
ACCESS_LOG = _get("access-log", lambda: access_log.AccessLogState)
#: Hashes an ``id``, a ``key`` or a ``subject`` of a ``tenant`` as the access log does.
HASH_FOR_ACCESS_LOG = _post("access-log/hash", lambda: access_log.AccessHash)

# Backups
BACKUP_INFO = _get("backup", lambda: backup.BackupClusterInfo)
BACKUP_QUERY = _post("backup", lambda: bytes, _BACKUP_TIMEOUT_S)
STORED_NAMES = _post("backup/names", lambda: backup.StoredNames)
RESTORE = _post("restore", lambda: backup.RestoreResult, _BACKUP_TIMEOUT_S)
RESTORE_ACCESS = _post("access", _object)
FOLLOWED_BACKUP = _get("backup/follower", _followed)
FOLLOW = _post("backup/follower", _followed)
UNFOLLOW = _delete("backup/follower", _followed)
FOLLOWER_MARK = _post("backup/follower/mark", lambda: follower.NodeMark)
FOLLOWER_RESERVE = _post("backup/follower/reserve", _followed)
FOLLOWER_CONFIRM = _post("backup/follower/confirm", _followed)
FOLLOWER_GATE = _post("backup/follower/gate", _followed)
ACCEPT_LOSS = _post("backup/accept-loss", lambda: follower.AcceptedLoss)

# Nodes
REPAIR = _post("repair", _job)
TRUST = _post("trust", _job)
#: Confirms the list of node keys that the node has rejected; 409 unless ``name`` is its first key.
ADOPT_NODE_KEYS = _post("node-keys/{name}/adopt", _object)
RESTART = _post("restart", _object)
DRAIN = _post("nodes/{node}/drain", _job)
END_DRAIN = _delete("nodes/{node}/drain", lambda: nodes.Readiness)
LEAVE = _post("nodes/{node}/leave", _job)
REPLACE = _post("nodes/{node}/replace", _job)
#: Announces a node's new ``host``, ``http_port``, ``rpc_port`` and ``ops_port``.
SET_ADDRESS = _post("nodes/{node}/address", _tokens)
FORMER_DISKS = _get("former-disks", lambda: former_disks.FormerDisksView)
CONFIRM_WIPED = _post("nodes/{node}/wiped", lambda: former_disks.FormerDisksView)

# Layouts and regions
LAYOUT = _get("layout", lambda: layout.LayoutView)
#: Stages the nodes to ``add`` and ``remove``, and ``weights``. With ``add``, ``copies_up_to``
#: raises the replication factor in the same change.
STAGE_LAYOUT = _post("layout/stage", lambda: layout.StagedChanges)
PLAN_LAYOUT = _post("layout/plan", lambda: layout.LayoutPlanView)
#: Starts rebalancing to the plan's ``epoch``. The region's first member must receive it.
COMMIT_LAYOUT = _post("layout/commit", _job)
REVERT_LAYOUT = _post("layout/revert", lambda: layout.StagedChanges)
#: Raises the replication factor to ``copies``. Each region's first member must receive it.
RAISE_COPIES = _post("layout/copies", lambda: layout.RegionLayout)
REGIONS = _get("regions", lambda: nodes.RegionsView)
REGION_GONE = _post("gone/{region}", lambda: nodes.RegionsView)
#: Also cancels a region's retirement, if its first member receives it.
REGION_BACK = _post("back/{region}", lambda: nodes.RegionsView)
#: Adds the region of the running ``nodes``, with ``copies``. The ``initiator`` must receive it.
ADD_REGION = _post("regions", lambda: nodes.RegionsView, _UPGRADE_TIMEOUT_S)
#: Starts a region's retirement. Its first member must receive it.
RETIRE_REGION = _post("regions/{region}/retire", lambda: nodes.RegionsView, _UPGRADE_TIMEOUT_S)
#: Gives up a region that is declared gone, in a cluster that has added or retired a region.
FORGET_REGION = _post("regions/{region}/forget", lambda: nodes.RegionsView)

# Credentials and quotas
TOKENS = _get("tokens", _tokens)
ISSUE_TOKEN = _post("tokens", lambda: credentials.IssuedToken)
#: Issues a token with the name, tenant, scopes and lifetime of ``token``, unless that was revoked.
RENEW_TOKEN = _post("token-renewals", lambda: credentials.IssuedToken)
REVOKE_TOKENS = _delete("tokens/{name}", _tokens)
SET_QUOTA = _post("tenants/{name}", _tokens)
#: Installs a ``certificate`` and its ``key``, both PEM, and returns the expiry as ``ends_s``.
RENEW_CERTIFICATE = _post("certificate", _object)
#: The process's stage of a rotation, its peers that lag, and the tokens that it accepted recently.
CREDENTIALS = _get("credentials", lambda: credentials.CredentialsView)
#: Installs a later stage of a rotation, which needs the CA's key.
UPDATE_CREDENTIALS = _post("credentials", lambda: credentials.CredentialsView)


def owners_request(document_id: str, tenant: str) -> Request[nodes.DocumentReplicasView]:
    """Build the request that lists a document's replicas.

    If ``tenant`` is given, ``document_id`` is the id that the tenant's clients use. Otherwise it is
    the internal id under which the nodes store the document.
    """
    return TENANT_OWNERS(tenant, document_id) if tenant else OWNERS(document_id)


def new_token_request(
    name: str, allow: Sequence[str], tenant: str, days: float
) -> Request[credentials.IssuedToken]:
    """Build the request that issues a token with the scopes in ``allow``."""
    return ISSUE_TOKEN(body={"name": name, "tenant": tenant, "allow": allow, "days": days})
