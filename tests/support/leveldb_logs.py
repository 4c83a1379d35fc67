"""Builds LevelDB's log files byte by byte."""

import struct

from crc32c import crc32c

BATCHES = [struct.pack("<QI", number, 1) + b"\x01\x01k\x05value" for number in range(1, 6)]


def log_of(payloads):
    """Build a LevelDB log. A record that overflows a 32 KiB block continues in the next one."""
    log = bytearray()
    for payload in payloads:
        at = 0
        while at == 0 or at < len(payload):
            room = 32 * 1024 - len(log) % (32 * 1024)
            if room < 7:
                log += bytes(room)
                continue
            part = payload[at : at + room - 7]
            first, last = at == 0, at + len(part) >= len(payload)
            kind = (1 if last else 2) if first else (4 if last else 3)
            crc = crc32c(bytes([kind]) + part)
            masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
            log += struct.pack("<IHB", masked, len(part), kind) + part
            at += max(1, len(part))
    return bytes(log)
