"""Records which token files a host's timer renews, so that its replacement can issue them again.

Rules
-----
1. The cluster keeps each file's name and grant, so its peers and its backup have them. It never
   keeps a token.
2. Only a token that a node has just issued is recorded. An application may own its file, and could
   write any claims into it.
3. A record ends when its token expires or is revoked.
4. No file is replaced, and a new one is only for root.
"""

from pathlib import Path
from typing import Final

import jwt

from cluster.admin.cluster import Cluster
from cluster.secure import token_files
from kvnode.runtime.paths import lexists
from kvnode.views import routes
from kvnode.views.token_files import FiledToken, encode_token_file

_DAY_S: Final = 86_400


def _has_timer(cluster: Cluster, file: Path) -> bool:
    directory = cluster.var.host.tokens_directory
    is_listed = not file.name.startswith(".")
    return is_listed and directory is not None and file.parent.resolve() == directory.resolve()


def record(cluster: Cluster, file: Path, new_token: str) -> None:
    """Record the token that was issued for a file, if the timer renews that.

    Raises RequestRejected or CommandError.
    """
    if not _has_timer(cluster, file):
        return
    claims = jwt.decode(new_token, options={"verify_signature": False})
    grant = claims["sub"], claims.get("tenant", ""), claims["scope"].split()
    token = FiledToken(*grant, claims["iat"], claims["exp"])
    entry = encode_token_file(file.name, token, cluster.send_to_any(routes.CLOCK()).now_ms)
    cluster.send_to_any(routes.RESTORE_ACCESS(body=[entry]))


def lacks_record(cluster: Cluster, file: Path) -> bool:
    """Return whether the timer's file needs a renewal to be recorded, as after it was copied."""
    if not _has_timer(cluster, file):
        return False
    recorded = cluster.send_to_any(routes.TOKENS()).files
    return recorded is not None and file.name not in recorded


def issue_missing(cluster: Cluster, directory: Path) -> list[Path]:
    """Create the recorded files that a directory lacks, and return them. Raises CommandError."""
    # A node that has replaced another may not have received the records and revocations yet.
    own = cluster.var.site.own_processes([node.id for node in cluster.nodes])
    peers = [node for node in cluster.nodes if node.id not in own]
    created = []
    for name, old in (cluster.send_to_any(routes.TOKENS(), peers or None).files or {}).items():
        if lexists(file := directory / name):
            continue
        days = (old.expires_at_s - old.issued_at_s) / _DAY_S
        new = cluster.send_to_any(routes.new_token_request(old.name, old.scopes, old.tenant, days))
        record(cluster, file, new.token)
        token_files.write_token(file, new.token)
        created.append(file)
    return created
