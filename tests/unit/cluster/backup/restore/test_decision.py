"""What a start does for every kind of directory and of backup."""

from itertools import product

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import BackupLayer, FollowState, Manifest
from cluster.backup.restore.decision import Action, Directory, NoManifest, Reason, Wishes, decide
from cluster.backup.writer import lineage
from kvnode.views.backup import ClusterConfiguration

ID, NEW_ID, DAY_MS = "ab" * 16, "cd" * 16, 86_400_000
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
    "left": replace(OLD, commits={ID: 100, NEW_ID: 7}, followed_id=NEW_ID),
    "trial": replace(HEALTHY, commits={}, followed_id="", writer="trial", is_rehearsal=True),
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
    left     SERVE   SERVE        SERVE     SERVE     SERVE    SERVE    SERVE    SERVE
    trial    REFUSE  REFUSE       REFUSE    REFUSE    REFUSE   REFUSE   REFUSE   REFUSE
"""
COLUMNS, *ROWS = (line.split() for line in TABLE.strip().splitlines())
EXPECTED = {
    (directory, backup): Action[action]
    for directory, *actions in ROWS
    for backup, action in zip(COLUMNS, actions, strict=True)
}


def expected_action(directory, backup, wishes, refused_id):
    """Apply the options and an earlier refusal to the table."""
    action, has_data = EXPECTED[directory, backup], directory not in ("empty", "partial")
    if wishes.rehearse and directory != "empty":
        return Action.REFUSE
    if wishes.rehearse and action is Action.CREATE:
        return Action.REFUSE
    if wishes.as_is and has_data:
        return Action.SERVE
    if wishes.salvage and backup == "damaged" and action is Action.REFUSE and directory != "trial":
        action = Action.RESTORE
    is_held = refused_id == ID and not (wishes.alone or wishes.rehearse)
    return Action.REFUSE if is_held and action in (Action.CATCH_UP, Action.RESTORE) else action


@pytest.mark.parametrize(("directory", "backup"), [*product(DIRECTORIES, BACKUPS)])
def test_every_start_with_every_option(directory, backup):
    found, names = (DIRECTORIES[directory], BACKUPS[backup]), Wishes.__struct_fields__
    for refused_id, *options in product(("", ID, NEW_ID), *[(False, True)] * len(names)):
        wishes = Wishes(**dict(zip(names, options, strict=True)))
        facts = {"refused_backup_id": refused_id, "has_damaged_files": backup == "damaged"}
        expected = expected_action(directory, backup, wishes, refused_id)
        assert decide(*found, wishes, **facts).action is expected, (wishes, refused_id)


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


@pytest.mark.parametrize("changes", [{"followed_id": NEW_ID}, {"commits": {}}])
def test_host_that_does_not_follow_a_backup_is_not_replaced_by_its_heir(changes):
    decision = decide(replace(OLD, **changes), BACKUPS["taken"], Wishes())
    assert decision == (Action.SERVE, Reason.DISPUTED if "commits" in changes else Reason.LEFT)


@pytest.mark.parametrize(
    ("earlier_ids", "has_followed", "action"),
    [
        *(((), has_followed, Action.SERVE) for has_followed in (False, True)),
        *(((NEW_ID,), has_followed, Action.CATCH_UP) for has_followed in (False, True)),
        (None, False, Action.CATCH_UP),
        (None, True, Action.SERVE),
    ],
)
def test_host_with_another_backup_catches_up_only_if_it_predates_the_move(
    earlier_ids, has_followed, action
):
    directory = replace(OLD, commits={ID: 100 * has_followed, NEW_ID: 7}, followed_id=NEW_ID)
    backup = replace(CURRENT, following=replace(STATE, earlier_ids=earlier_ids))
    assert decide(directory, backup, Wishes()).action is action


def test_catch_up_that_was_killed_at_its_end_is_repeated():
    directory = replace(HEALTHY, is_marked_outdated=True)
    assert decide(directory, CURRENT, Wishes()).action is Action.CATCH_UP


def test_rehearsal_never_becomes_the_real_host_by_accident():
    directory = DIRECTORIES["trial"]
    assert decide(directory, CURRENT, Wishes()) == (Action.REFUSE, Reason.IS_REHEARSAL)
    again = decide(directory, CURRENT, Wishes(rehearse=True))
    assert again == (Action.REFUSE, Reason.EARLIER_REHEARSAL)
