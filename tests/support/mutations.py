"""Generates nearly valid bytes for fuzzing parsers."""

#: The first and last bytes of their kinds: signs, lengths, types of msgpack.
EDGES = (0x00, 0x01, 0x7F, 0x80, 0x90, 0x9F, 0xC0, 0xC1, 0xD9, 0xDD, 0xDF, 0xFF)
_NOISE_ONE_IN = 10


def changed(samples, chance):
    """Return a valid value with a few mutations, or sometimes noise of the same length."""
    value = bytearray(chance.choice(samples))
    if chance.randrange(_NOISE_ONE_IN) == 0:
        return chance.randbytes(chance.randint(0, len(value) + 1))
    for _ in range(chance.randint(1, 3)):
        start = chance.randint(0, len(value))
        end = min(len(value), start + chance.choice([0, 1, 1, 2, 4, 8, len(value)]))
        other = chance.choice(samples)
        place = chance.randint(0, len(other))
        value[start:end] = chance.choice(
            [
                # An empty replacement leaves bytes out.
                b"",
                bytes([chance.choice(EDGES)]) * (end - start),
                chance.randbytes(end - start),
                bytes(byte ^ 1 << chance.randrange(8) for byte in value[start:end]),
                2 * value[start:end],
                other[place : place + end - start],
                other[place:],
            ]
        )
    return bytes(value)
