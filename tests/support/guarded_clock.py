"""A machine whose clock a test moves, with the ``ClockGuard`` that watches it."""

from kvnode.clocks.guard import ClockGuard
from kvnode.topology.settings import LifecycleSettings

START_MS = 10**12


class Machine:
    """A clock that the test moves, and its guard."""

    def __init__(self, **settings):
        self.true_ms, self.ahead_ms = START_MS, 0
        self._settings = LifecycleSettings(**settings)
        self.guard = ClockGuard(self, self._settings)
        self.guard.accept_current_time()

    def wall_ms(self):
        return self.true_ms + self.ahead_ms

    def monotonic_with_suspend_s(self):
        return (self.true_ms - START_MS) / 1000

    monotonic_s = monotonic_with_suspend_s

    def run(self, for_ms, tick_ms=1000):
        for _ in range(for_ms // tick_ms):
            self.true_ms += tick_ms
            self.guard.check_for_jump()

    def restart(self, down_ms=0, *, wiped=False):
        checkpoint = self.guard.state_to_save()
        self.true_ms += down_ms
        self.guard = ClockGuard(self, self._settings)
        if not wiped:
            self.guard.restore_saved_state(checkpoint)

    def ask(self, other, name="a0"):
        reply = other.guard.clock_probe_reply(b"")
        self.guard.record_clock_probe_reply(name, self.wall_ms(), reply)

    def hear(self, *peers_ahead_ms):
        for number, ahead_ms in enumerate(peers_ahead_ms):
            self.guard.record_peer_time(f"a{number}", self.wall_ms(), self.true_ms + ahead_ms)


class Unguarded:
    """A ``Clock`` whose time is a machine's wall clock, wherever a test moves that."""

    def __init__(self, machine):
        self._machine = machine

    def now_ms(self):
        return self._machine.wall_ms()

    def __getattr__(self, name):
        return getattr(self._machine, name)
