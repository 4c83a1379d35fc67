"""Values with which the message of any finding can be formatted."""

from typing import Final

from kvnode.views.templates import FindingValues

EXAMPLE_VALUES: Final = FindingValues(
    kind="", why="REASON", reasons="rebuilding 3 partitions",
    others=["a2", "a3"], names=["b1", "b2"],
    fullest="a3", slowest="b2", region="b", zones=["z1", "z2"], host="HOST", hosts="HOSTS",
    port=10101, ports=[9101, 9102], log="LOG", directory="DIR", root="var", keys="KEYS",
    phase="PHASE", count=2, copies=3, replaced=1, pushed=2, pulled=2, left=1, fullness=0.6,
    progress=0.4,
    apart_s=3.0, commit_s=0.5, for_s=600.0, jump_s=7_200.0, lag_s=20.0, left_s=600.0, most_s=5.0,
    at_ms=1_767_225_600_000, since_ms=1_767_225_600_000, file="FILE", arguments="NAME",
)  # fmt: skip
EXAMPLE_VALUES_BY_KIND: Final = {
    "operator-copy": FindingValues(arguments="--cluster DIR renew", file="operator.stele"),
    "token-file": FindingValues(file="/etc/stele/tokens/shop"),
}
