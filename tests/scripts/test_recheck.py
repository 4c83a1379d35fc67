"""A saved history is judged again."""

import pytest
import typer

from scripts import recheck
from scripts.stage.load import idle_load
from tests.scripts.histories import OK, TARGET, X, Y, final, history, read


def save(directory, *steps):
    with idle_load(TARGET, save_in=directory) as load:
        load.history += history(*steps, final(read(OK, "x")))


def test_saved_history_gives_the_same_verdict(tmp_path, capsys):
    save(tmp_path, X)
    recheck.main(tmp_path)
    assert capsys.readouterr().out == "no violation in 2 operations\n"
    save(tmp_path, [X, Y])
    with pytest.raises(typer.Exit):
        recheck.main(tmp_path, "key")
    assert "WRONG: key: the key has two values" in capsys.readouterr().out


def test_missing_history_or_document_is_an_error(tmp_path):
    with pytest.raises(typer.BadParameter, match="no history can be read"):
        recheck.main(tmp_path)
    save(tmp_path, X)
    with pytest.raises(typer.BadParameter, match="no operation on other"):
        recheck.main(tmp_path, "other")
