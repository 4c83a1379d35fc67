"""Reads and writes the release's Secrets.

    NAME-cluster    the cluster's files and the controller's state; Jobs mount only backup.key
    NAME-nodes      the part of it that pods mount
    NAME-token-APP  an application's token

Chart 0.1.0 named the cluster's Secret NAME. An upgraded release keeps using that name, so that it
can be rolled back.

Rules
-----
1. The cluster's files are used only if they describe this release's own pods. A Secret that was
   copied from another release would otherwise let this controller change that release's nodes.
2. A Secret is updated only if nobody has changed it since it was read.
3. Files from before a step of a rotation are never used. A pod that started with them would accept
   the retired credentials, and its peers would reject it.
"""

import tomllib
from collections.abc import Mapping
from dataclasses import replace

from .errors import Blocked
from .kube import Kubernetes, Object, data_of
from .release import Release
from .rotation import Stage
from .settings import Tables
from .state import (
    BACKUP_KEY_FILE,
    IDENTITY_FILES,
    OPERATOR_FILE,
    OWNER_FILE,
    Cluster,
    advise_restoring,
    foreign_owner,
    is_cluster,
)


class Store:
    """The Secrets of one release."""

    def __init__(self, kubernetes: Kubernetes, release: Release) -> None:
        self._kubernetes = kubernetes
        self._release = release
        self._secret: Object = {}

    def read(self, name: str) -> Object:
        """Return a Secret, or the skeleton of a new one."""
        labels = {
            "app.kubernetes.io/name": "stele",
            "app.kubernetes.io/instance": self._release.instance,
        }
        skeleton = {"metadata": {"name": name, "labels": labels}}
        return self._kubernetes.get("secrets", name) or skeleton

    def write(self, name: str, data: Mapping[str, str]) -> bool:
        """Set a Secret's data, and return whether that changed it."""
        secret = self.read(name)
        if data_of(secret) == data:
            return False
        self._kubernetes.write_secret(secret, data)
        return True

    def load(self) -> Cluster | None:
        """Return the release's cluster; None if it has none yet. Raises Blocked (rule 1)."""
        release = self._release
        self._secret = self.read(f"{release.name}-cluster")
        if not data_of(self._secret):
            self._secret = self._legacy_secret() or self._secret
        name, data = self._secret["metadata"]["name"], data_of(self._secret)
        if not data:
            return None
        if not is_cluster(data):
            raise Blocked(
                f"The Secret {name} lacks {' or '.join(IDENTITY_FILES)}. If it belongs to "
                f"something else, set fullnameOverride. {advise_restoring(release, name)}"
            )
        cluster = _parse(release, name, data)
        if owner := foreign_owner(cluster, release):
            raise Blocked(
                f"The Secret {name} belongs to {owner}, so nothing was changed. If this release "
                "owns it, revert the change of fullnameOverride, region or regions. To restore a "
                "backup here, copy the Secret under another name and set restore.identitySecret."
            )
        self.check_not_retired(cluster, name)
        return cluster

    def published_operator(self) -> Tables:
        """Return the operator file that the release's pods mount; empty if they have none."""
        published = data_of(self.read(f"{self._release.name}-nodes"))
        is_own = published.get(OWNER_FILE) == self._release.owner
        return tomllib.loads(published.get(OPERATOR_FILE, "")) if is_own else {}

    def published_id(self) -> str:
        """Return the id of the cluster whose files the pods mount; empty if they have none."""
        return str(self.published_operator().get("cluster_id", ""))

    def check_not_retired(self, cluster: Cluster, source: str) -> None:
        """Raise Blocked if the pods have newer credentials than the Secret `source` (rule 3)."""
        operator = self.published_operator()
        stage = Stage.of(operator.get("trust", {}))
        if operator.get("cluster_id") == cluster.id and cluster.stage.number < stage.number:
            raise Blocked(
                f"The Secret {source} predates the last step of rotation {stage.generation}, so "
                "nothing was changed. Restore a copy from after that step. Without such a copy, "
                "restore a backup into a new release."
            )

    def _legacy_secret(self) -> Object | None:
        release = self._release
        # Chart 0.1.0 always used the Helm release's name, even where the prefix now differs.
        for name in dict.fromkeys((release.name, release.instance)):
            if name in (release.identity_secret, release.existing_secret):
                continue
            secret = self.read(name)
            if not is_cluster(data := data_of(secret)):
                continue
            if name == release.name:
                return secret
            if not foreign_owner(_parse(release, name, data), replace(release, name=name)):
                raise Blocked(
                    f"This release already has a cluster named {name}, and would now create an "
                    f"empty one named {release.name}. Set fullnameOverride={name}."
                )
        return None

    def save(self, cluster: Cluster) -> None:
        """Update the Secret that `load` read (rule 2)."""
        owned = replace(cluster, state=replace(cluster.state, owner=self._release.owner))
        self._secret = self._kubernetes.write_secret(self._secret, owned.to_secret())

    def identity(self) -> tuple[str, dict[str, str]] | None:
        """Return the cluster id and identity files that the values name, if any. Raises Blocked."""
        release = self._release
        name = release.existing_secret or release.identity_secret
        if not name:
            return None
        data = data_of(self.read(name))
        try:
            files = {file: data[file] for file in IDENTITY_FILES}
            cluster_id = tomllib.loads(files[OPERATOR_FILE])["cluster_id"]
        except (KeyError, ValueError) as error:
            raise Blocked(
                f"The Secret {name} is missing or invalid. It needs the keys "
                f"{' and '.join(IDENTITY_FILES)}, as written by `stele cluster new`."
            ) from error
        # Two clusters with one authority would accept each other's nodes when a pod address is
        # reused. A Secret with files for pods was written by a release, so check who owns it.
        source = _parse(release, name, data)
        has_pods = any(
            node["host"].endswith(".svc") and f"{node['id']}.stele" in source.files
            for node in source.operator.get("node", ())
        )
        is_foreign = release.existing_secret and has_pods and not release.is_added
        if is_foreign and (owner := foreign_owner(source, release)):
            raise Blocked(
                f"existingSecret={name} belongs to {owner}. To restore its backup into a separate "
                f"cluster, set restore.identitySecret={name} instead. To add a region to that "
                f"cluster, set regions.{release.region or 'NAME'}.added=true."
            )
        if BACKUP_KEY_FILE in data:
            files[BACKUP_KEY_FILE] = data[BACKUP_KEY_FILE]
        return cluster_id, files


def _parse(release: Release, name: str, data: Mapping[str, str]) -> Cluster:
    try:
        return Cluster.from_secret(data)
    except ValueError as error:
        raise Blocked(
            f"The Secret {name} is corrupt: {error}. {advise_restoring(release, name)}"
        ) from error
