"""Reading resumes at the next frame, and marks every place where lines are missing."""

from compression import zstd
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from cluster.backup.format.frames import decompress_lines

_CHANCE = Random(0)
FRAME_LINES = [
    [_CHANCE.randbytes(size).hex().encode() for size in sizes]
    for sizes in ([5, 9], [90_000, 7, 70_000, 3], [], [40] * 30, [1])
]
FRAMES = [zstd.compress(b"".join(line + b"\n" for line in lines)) for lines in FRAME_LINES]
FILE, LINES = b"".join(FRAMES), [line for lines in FRAME_LINES for line in lines]
_ENDS = [sum(map(len, FRAMES[:count])) for count in range(len(FRAMES) + 1)]
_positions = st.integers(0, len(FILE)) | st.sampled_from(_ENDS)


def test_intact_file_has_no_mark():
    assert [*decompress_lines([FILE[:7], FILE[7:]])] == LINES


@given(_positions, _positions)
def test_only_the_frames_that_touch_a_hole_lose_lines(a, b):
    start, stop = sorted((a, b))
    found = [*decompress_lines([FILE[:start], None, FILE[stop:]])]
    first, last = found.index(None), len(found) - found[::-1].index(None)
    before, after = found[:first], found[last:]
    assert not any(found[first:last])
    assert before == LINES[:first]
    assert first >= sum(
        len(lines) for lines, end in zip(FRAME_LINES, _ENDS[1:], strict=True) if end <= start
    )
    assert after == [
        line for lines, at in zip(FRAME_LINES, _ENDS, strict=False) if at >= stop for line in lines
    ]


def test_frame_is_read_up_to_the_block_that_has_the_fault():
    assert [*decompress_lines([FRAMES[1][:-10]])] == [*FRAME_LINES[1][:2], None]
