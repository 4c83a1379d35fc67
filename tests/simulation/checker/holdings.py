"""``Holdings`` records which record each disk had at each time, and so what a request could see."""

from math import inf


class Holdings:
    """The successive records of every document on every disk."""

    def __init__(self):
        #: By document and machine, each record with the time of its commit. None is a removal.
        self._changes = {}

    def note(self, document_id, machine, at_s, record):
        self._changes.setdefault(document_id, {}).setdefault(machine, []).append((at_s, record))

    def at(self, document_id, machine, at_s):
        """Return since when a disk had its record of a given time, and that record or None."""
        changes = self._changes.get(document_id, {}).get(machine, ())
        return next((one for one in reversed(changes) if one[0] < at_s), (-inf, None))

    def since(self, document_id, start_s):
        """Return the records that any disk had at a given time or later."""
        records = []
        for machine, changes in self._changes.get(document_id, {}).items():
            records.append(self.at(document_id, machine, start_s)[1])
            records += [record for at_s, record in changes if at_s >= start_s]
        return [record for record in records if record is not None]
