"""Each spelling of a time gives the intended moment in every zone, or an error with a remedy."""

import re
import shlex
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.times import InvalidTime, format_exact, format_local, format_utc, parse_time
from tests.support.zones import BERLIN, LOS_ANGELES, ZONES, in_zone


def ms(iso):
    return round(1000 * datetime.fromisoformat(iso).replace(tzinfo=UTC).timestamp())


NOW_MS = ms("2027-01-04T18:00")
#: The time in UTC. If it depends on the host's zone: in UTC, Berlin and Los Angeles.
ACCEPTED = {
    "now": "2027-01-04T18:00",
    "1h": "2027-01-04T17:00",
    "90s": "2027-01-04T17:58:30",
    "1.5h": "2027-01-04T16:30",
    "1h30m": "2027-01-04T16:30",
    "10 min": "2027-01-04T17:50",
    "2 hours ago": "2027-01-04T16:00",
    "-2d": "2027-01-02T18:00",
    "now-1w": "2026-12-28T18:00",
    "in 1h": "2027-01-04T19:00",
    "99999d": "1970-01-01T00:00",
    "today": "2027-01-04T00:00",
    "Yesterday": "2027-01-03T00:00",
    "yesterday 14:30": "2027-01-03T14:30",
    "yesterday local": ("2027-01-03T00:00", "2027-01-02T23:00", "2027-01-03T08:00"),
    "14:30": "2027-01-04T14:30",
    "9:05:07": "2027-01-04T09:05:07",
    "2:30 pm": "2027-01-04T14:30",
    "12am": "2027-01-04T00:00",
    "09:30 local": ("2027-01-04T09:30", "2027-01-04T08:30", "2027-01-04T17:30"),
    "14:30 UTC+5:30": "2027-01-04T09:00",
    "1799073000": "2027-01-04T14:30",
    "1799073000.25": "2027-01-04T14:30:00.250",
    "1799073000250": "2027-01-04T14:30:00.250",
    "1799073000250000000": "2027-01-04T14:30:00.250",
    "@0": "1970-01-01T00:00",
    "2027-01-04": "2027-01-04T00:00",
    "20270104": "2027-01-04T00:00",
    "20270104101500": "2027-01-04T10:15",
    "2027/1/4 14:30": "2027-01-04T14:30",
    "2027-01-04T14": "2027-01-04T14:00",
    "2027-01-04 14.00": "2027-01-04T14:00",
    "2027-01-04-14:30": "2027-01-04T14:30",
    "2027-01-04+14:30:00": "2027-01-04T14:30",
    "2027-01-04_1430": "2027-01-04T14:30",
    "2027-01-04t14:30:00,5z": "2027-01-04T14:30:00.500",
    "2027-01-04 14:30:00 -0800": "2027-01-04T22:30",
    "2027-01-04 14:30:00 +0100 CET": "2027-01-04T13:30",
    "2026-07-01 14:30 local": ("2026-07-01T14:30", "2026-07-01T12:30", "2026-07-01T21:30"),
    "2027-W01-1": "2027-01-04T00:00",
    "Mon Jan  4 14:30:00 UTC 2027": "2027-01-04T14:30",
    "Mon, 04 Jan 2027 14:30:00 GMT": "2027-01-04T14:30",
    "January 4, 2027": "2027-01-04T00:00",
}
#: A part of the error.
REJECTED = {
    "14.30": "time of day as 14:30",
    "14:30 +1 day": "not a time",
    "2027-01-04 14.30": "by colons",
    "2027-01-04T14,5": "by colons",
    "2027-01-04 14:30.15": "by colons",
    "2027-01-04 14:30+05.30": "not a time",
    "2027-01-04+02:00": "Write 2027-01-04T02:00 or 2027-01-04T00:00+02:00",
    "2027-01-04-05:00": "Write 2027-01-04T05:00 or 2027-01-04T00:00-05:00",
    "2027-01-04T14-05": "Write 2027-01-04T14:05 or 2027-01-04T14:00-05:00",
    "yesterday 14-05": "Write 'yesterday 14:05' or 'yesterday 14:00-05:00'",
    "2027-01-04 14:20-14:30": "no zone has",
    "2027-01-04 14:30 IST": "abbreviations",
    "14:30 Europe/Nowhere": "does not know the zone",
    "01/04/2027": "day or the month",
    "4.1.2027 14:30": "day or the month",
    "04.01.": "day or the month",
    "2027-02-30": "no valid date",
    "25:00": "no valid time",
    "13pm": "no valid time",
    "30": "no unit",
    "1430": "no unit",
    "2027010414": "Write @2027010414 or 20270104T14",
    "1M": "minutes as 30m",
    "14h30": "not a time",
    "15 ms": "not a time",
    "10 h foo": "not a time",
    "in 1h ago": "not a time",
    "monday": "not a time",
    "": "not a time",
}


@pytest.mark.parametrize("zone", ZONES)
def test_each_spelling_gives_the_intended_time_or_a_clear_error(zone):
    with in_zone(zone):
        for text, utc in ACCEPTED.items():
            expected = utc if isinstance(utc, str) else utc[ZONES.index(zone)]
            found = parse_time(text, NOW_MS)
            assert (text, found.at_ms) == (text, ms(expected))
        for text, message in REJECTED.items():
            with pytest.raises(InvalidTime, match=re.escape(message)):
                parse_time(text, NOW_MS)


@pytest.mark.parametrize(
    "text", ["2027-01-04-05:00", "2027-01-04-5", "2027-01-04T14-05", "4 Jan 2027 14-05"]
)
def test_both_spellings_that_an_error_suggests_are_accepted(text):
    with pytest.raises(InvalidTime, match="ambiguous") as error:
        parse_time(text, NOW_MS)
    first, _, second = shlex.split(str(error.value).partition("Write ")[2].removesuffix("."))
    assert [parse_time(fix, NOW_MS).lacks_zone for fix in (first, second)] == [True, False]


@pytest.mark.parametrize(("text", "hours"), [("1h", 1), ("+1h", 1), ("-1h", -1), ("1h ago", -1)])
def test_duration_counts_forward_if_the_option_expects_the_future(text, hours):
    assert parse_time(text, NOW_MS, is_future=True).at_ms == NOW_MS + hours * 3_600_000


@pytest.mark.parametrize(("text", "word"), [("2026-10-25", "repeat"), ("2026-03-29", "skip")])
def test_local_time_during_a_change_of_the_clocks_is_rejected(text, word):
    with in_zone(BERLIN), pytest.raises(InvalidTime, match=word):
        parse_time(f"{text} 02:30 local", NOW_MS)


@pytest.mark.parametrize("text", ["today", "yesterday", "14:30", "2pm", "tomorrow 14:30"])
def test_time_that_counts_from_today_needs_a_zone_if_the_host_has_another_date(text):
    now_ms = ms("2027-01-05T02:00")
    with in_zone(LOS_ANGELES):
        with pytest.raises(InvalidTime, match="2027-01-04 on this host") as raised:
            parse_time(text, now_ms)
        utc, local = (parse_time(each, now_ms) for each in str(raised.value).split("'")[3::2])
    assert utc.at_ms - local.at_ms == 16 * 3_600_000


@given(
    st.datetimes(),
    st.sampled_from(["%m-%d", "%m%d", "W%V-%u", "W%V%u", "W%V"]),
    st.sampled_from("Tt _/@,"),
    st.sampled_from(["%H", "%H:%M", "%H%M", "%H:%M:%S", "%H%M%S", "%H:%M:%S.%f", "%H%M%S,%f"]),
    st.sampled_from(["", "Z", "%z", " %z", "+01", "-09:30", "+02:00:30"]),
    st.integers(-12 * 60, 23 * 60),
)
def test_iso_8601_means_what_python_reads(at, day, separator, clock, zone, offset_min):
    at = at.replace(tzinfo=timezone(timedelta(minutes=offset_min)))
    text = f"{at.year:04}{'-' * ('-' in day)}{at.strftime(day + separator + clock + zone)}"
    try:
        read = datetime.fromisoformat(text)
    except ValueError:
        return
    expected = round(1000 * (read if read.tzinfo else read.replace(tzinfo=UTC)).timestamp())
    assert parse_time(text, NOW_MS).at_ms == expected


@given(st.lists(st.sampled_from([*ACCEPTED, *REJECTED, *"0123456789 .:+-/@T"])) | st.text())
@example(["9" * 98, "w"])
@example(["@", "9" * 99])
@example(["0001-01-01 local"])
@example(["9999-12-31T23:59-12:00"])
@example(["14:30 Europe/../../etc"])
def test_any_text_is_rejected_or_can_be_shown(parts):
    with in_zone(LOS_ANGELES), suppress(InvalidTime):
        at_ms = parse_time("".join(parts), NOW_MS).at_ms
        assert all(show(at_ms) for show in (format_utc, format_local, format_exact))


@given(st.integers(0, 1 << 42), st.sampled_from(ZONES))
def test_a_shown_time_can_be_pasted(at_ms, zone):
    with in_zone(zone):
        assert parse_time(format_exact(at_ms), NOW_MS).at_ms == at_ms
        for show in (format_utc, format_local):
            assert parse_time(show(at_ms), NOW_MS).at_ms == at_ms // 1000 * 1000
