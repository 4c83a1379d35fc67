"""What a start does for every kind of directory and of backup."""

from itertools import product

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import BackupLayer, FollowState, Manifest
from cluster.backup.restore.decision import Action, Directory, NoManifest, Reason, Wishes, decide
from cluster.backup.writer import lineage
from kvnode.views.backup import ClusterConfiguration

ID, DAY_MS = "ab" * 16, 86_400_000
NOW_MS = 1000 * DAY_MS
STATE = FollowState(ID, 200, 101, "host")
CURRENT = Manifest(5, "cluster", 8, 1, "secret", layers=[BackupLayer(NOW_MS, 1)], following=STATE)
HEALTHY = Directory(
    cluster_id="cluster",
    secret_id="secret",
    writer="host",
    authority="ca",
    commits={ID: 200},
    followed_id=ID,
    current_to_ms=NOW_MS,
    retention_ms=30 * DAY_MS,
)
OLD = replace(HEALTHY, commits={ID: 100}, current_to_ms=NOW_MS - DAY_MS)
DIRECTORIES = {
    "empty": None,
    "current": HEALTHY,
    "old": OLD,
    "ancient": replace(OLD, current_to_ms=NOW_MS - 30 * DAY_MS),
    "corrupt": replace(HEALTHY, commits={}, followed_id="", has_lost_database=True),
    "marked": replace(OLD, is_marked_outdated=True),
    "partial": replace(HEALTHY, commits={}, followed_id="", has_unfinished_restore=True),
}
BACKUPS = {
    "absent": NoManifest.ABSENT,
    "unreachable": NoManifest.UNREACHABLE,
    "current": CURRENT,
    "older": replace(CURRENT, following=FollowState(ID, 50, 1, "host")),
    "damaged": CURRENT,
    "garbled": NoManifest.DAMAGED,
    "foreign": replace(CURRENT, cluster_id="other"),
    "taken": replace(CURRENT, following=lineage.taken_over(STATE, "heir", NOW_MS, 0)),
}
#: For an empty directory no backup is foreign. The key then decides (``startup``).
TABLE = """
             absent  unreachable  current   older     damaged  garbled  foreign  taken
    empty    CREATE  REFUSE       RESTORE   RESTORE   REFUSE   REFUSE   RESTORE  RESTORE
    current  SERVE   SERVE        SERVE     SERVE     SERVE    SERVE    SERVE    REFUSE
    old      SERVE   SERVE        CATCH_UP  SERVE     REFUSE   SERVE    SERVE    REFUSE
    ancient  SERVE   SERVE        RESTORE   SERVE     REFUSE   SERVE    SERVE    REFUSE
    corrupt  SERVE   SERVE        CATCH_UP  CATCH_UP  REFUSE   SERVE    SERVE    REFUSE
    marked   REFUSE  REFUSE       CATCH_UP  REFUSE    REFUSE   REFUSE   REFUSE   REFUSE
    partial  REFUSE  REFUSE       RESTORE   RESTORE   REFUSE   REFUSE   REFUSE   RESTORE
"""
COLUMNS, *ROWS = (line.split() for line in TABLE.strip().splitlines())
EXPECTED = {
    (directory, backup): Action[action]
    for directory, *actions in ROWS
    for backup, action in zip(COLUMNS, actions, strict=True)
}


def action_for(directory, backup, **wishes):
    found = DIRECTORIES[directory], BACKUPS[backup]
    return decide(*found, Wishes(**wishes), has_damaged_files=backup == "damaged").action


@pytest.mark.parametrize(("directory", "backup"), [*product(DIRECTORIES, BACKUPS)])
def test_every_start(directory, backup):
    expected, has_data = EXPECTED[directory, backup], directory not in ("empty", "partial")
    assert action_for(directory, backup) is expected
    assert action_for(directory, backup, as_is=True) is (Action.SERVE if has_data else expected)
    is_salvaged = backup == "damaged" and expected is Action.REFUSE
    salvaged = action_for(directory, backup, salvage=True)
    assert salvaged is (Action.RESTORE if is_salvaged else expected)
    is_rehearsed = directory == "empty" and expected is Action.RESTORE
    rehearsed = action_for(directory, backup, rehearse=True)
    assert rehearsed is (Action.RESTORE if is_rehearsed else Action.REFUSE)


@pytest.mark.parametrize("writer", ["host", "lost its id", ""])
def test_no_kill_during_an_update_raises_an_alarm(writer):
    new = lineage.signed(lineage.next_state(STATE, 200, 7), writer, NOW_MS)
    for commit, state in ((new.reserved, STATE), (new.reserved, new), (new.commit, new)):
        directory = replace(HEALTHY, writer=writer, commits={ID: commit})
        decision = decide(directory, replace(CURRENT, following=state), Wishes())
        assert decision == (Action.SERVE, Reason.NONE)


def test_host_that_died_during_an_update_is_replaced_too():
    directory = replace(HEALTHY, commits={ID: lineage.next_state(STATE, 200, 0).reserved})
    assert decide(directory, BACKUPS["taken"], Wishes()) == (Action.REFUSE, Reason.REPLACED)


@pytest.mark.parametrize("writer", ["", "upgraded since"])
@pytest.mark.parametrize(
    ("own", "saved", "action"),
    [("ca", "ca", Action.CATCH_UP), ("ca", "other", Action.SERVE), ("", "", Action.SERVE)],
)
def test_history_of_an_earlier_release_is_judged_by_the_ca(writer, own, saved, action):
    configuration = ClusterConfiguration({}, [], [], {}, 1, [], authority=saved)
    backup = replace(CURRENT, following=replace(STATE, writer=writer), configuration=configuration)
    assert decide(replace(OLD, writer="", authority=own), backup, Wishes()).action is action


@pytest.mark.parametrize("changes", [{"followed_id": "cd" * 16}, {"commits": {}}])
def test_host_that_does_not_follow_a_backup_is_not_replaced_by_its_heir(changes):
    decision = decide(replace(OLD, **changes), BACKUPS["taken"], Wishes())
    assert decision == (Action.SERVE, Reason.DISPUTED)


def test_catch_up_that_was_killed_at_its_end_is_repeated():
    directory = replace(HEALTHY, is_marked_outdated=True)
    assert decide(directory, CURRENT, Wishes()).action is Action.CATCH_UP


def test_rehearsal_never_becomes_the_real_host_by_accident():
    directory = replace(HEALTHY, commits={}, is_rehearsal=True)
    assert decide(directory, CURRENT, Wishes()) == (Action.REFUSE, Reason.IS_REHEARSAL)
    assert decide(directory, CURRENT, Wishes(rehearse=True)).action is Action.SERVE
