"""How an interrupt ends the scripts that are commands."""

import signal

import pytest

from scripts.command import run


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_script_cleans_up_prints_a_message_and_exits_with_130(
    number, monkeypatch, capsys
):
    """Regression: typer ended the script without a word, so nobody knew what still ran."""
    cleaned = []

    def work(rounds: int = 1):
        try:
            signal.raise_signal(number)
        finally:
            cleaned.append(rounds)

    monkeypatch.setattr("sys.argv", ["work", "--rounds", "2"])
    before = signal.getsignal(signal.SIGTERM)
    try:
        with pytest.raises(SystemExit) as ended:
            run("work", work)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert (ended.value.code, cleaned) == (130, [2])
    assert "work: interrupted" in capsys.readouterr().err
