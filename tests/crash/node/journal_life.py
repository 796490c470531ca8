"""Workloads on a journal that the crash tests interrupt, and the checks after each crash."""

from random import Random

from distlog.errors import DiskFailed, DistlogError
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.journal import FILLING_WRITE_MAX, Journal
from tests.crash.log_life import Through
from tests.crash.node.crashes import cut_everywhere
from tests.support.journal_history import DIRECTORY, History, flush, state
from tests.support.simulated_disk import Hook, SimulatedDisk

FILE_SIZE_MAX = 6_000
CACHE_SIZE_MAX = 3_000


def open_journal(
    disk: SimulatedDisk,
    through: Through,
    known_durable_sequence: int = 0,
    kind: type[Journal] = Journal,
    durability: Durability = Durability.FSYNC,
    file_size_max: int = FILE_SIZE_MAX,
) -> Journal:
    try:
        return kind.open(
            through(disk),
            DIRECTORY,
            known_durable_sequence=known_durable_sequence,
            file_size_max=file_size_max,
            cache_size_max=CACHE_SIZE_MAX,
            durability=durability,
            fills_ahead=durability is Durability.FSYNC,
        )
    except DistlogError as error:
        if isinstance(error, DiskFailed):
            raise
        raise AssertionError(f"it does not open: {error}") from error


class Life:
    """A journal on its disk, and a list that models the same calls."""

    def __init__(
        self,
        through: Through = lambda disk: disk,
        kind: type[Journal] = Journal,
        durability: Durability = Durability.FSYNC,
    ) -> None:
        """`through` and `kind` are where a fault can be planted."""
        self.disk = SimulatedDisk()
        self.disk.make_directory(DIRECTORY)
        self.through = through
        self.history = History(open_journal(self.disk, through, kind=kind, durability=durability))

    def live(self, seed: int, hook: Hook | None) -> None:
        """Append, vote, truncate, roll, sync and compact."""
        random = Random(seed)
        history = self.history
        journal = self.history.journal
        self.disk.hook = hook
        for term in range(1, 8):
            history.set_term_vote(term, random.choice((None, "n1", "n2")))
            for _ in range(random.randrange(1, 5)):
                history.append(random.randbytes(random.choice((8, 100, 1000, 5000))))
            if random.random() < 0.5:
                history.sync()
            if random.random() < 0.3:
                self.disk.write_back(random)
            if random.random() < 0.4:
                history.truncate_from(random.randint(journal.first_index, journal.last_index))
            if journal.durable_index >= journal.first_index > 0 and random.random() < 0.7:
                history.compact(random.randint(journal.first_index, journal.durable_index))
            history.sync()
        self.disk.hook = None

    @property
    def kept_sequence(self) -> int:
        """Return the last sequence that must survive a power cut."""
        return self.history.journal.durable_sequence

    def check(self, disk: SimulatedDisk) -> None:
        """Open the crashed disk.

        Then drop all that recovery did not sync, open it again, and go on writing.
        """
        journal = self.history.journal
        recovered = open_journal(disk, self.through, journal.durable_sequence)
        self.history.check_recovered(recovered, durable_sequence=self.kept_sequence)
        if journal.vote_sequence <= journal.acknowledgeable_sequence:
            # Peers rely on this term and vote, whichever entries survive.
            assert (recovered.term, recovered.vote) == (journal.term, journal.vote)
        bare = disk.crash_keeping([])
        again = open_journal(bare, self.through, recovered.durable_sequence)
        assert state(again) == state(recovered), "recovery promised what was not durable"
        self._check_goes_on(bare, again)

    def _check_goes_on(self, disk: SimulatedDisk, journal: Journal) -> None:
        heir = History(journal)
        heir.append(b"after the crash")
        heir.set_term_vote(heir.now.term + 1, None)
        heir.sync()
        heir.append(b"and this was not synced")
        twice = open_journal(disk.crash_keeping([]), self.through)
        heir.check_recovered(twice, durable_sequence=journal.durable_sequence)


class UnsyncedLife(Life):
    """A journal that acknowledges before it syncs."""

    def __init__(self, kind: type[Journal] = Journal) -> None:
        super().__init__(kind=kind, durability=Durability.OS)

    def live(self, seed: int, hook: Hook | None) -> None:
        """Write, vote, truncate, roll and compact, and sync now and then."""
        random = Random(seed)
        history = self.history
        journal = self.history.journal
        self.disk.hook = hook
        for step in range(24):
            if step % 6 == 0 or random.random() < 0.1:
                history.set_term_vote(history.now.term + 1, random.choice((None, "n1", "n2")))
            for _ in range(random.randrange(1, 4)):
                history.append(random.randbytes(random.choice((8, 100, 1000))))
            history.sync()
            if random.random() < 0.2:
                history.truncate_from(random.randint(journal.first_index, journal.last_index))
            if random.random() < 0.2:
                self.disk.write_back(random)
            if random.random() < 0.25:
                flush(journal)
            if journal.durable_index >= journal.first_index > 0 and random.random() < 0.3:
                history.compact(random.randint(journal.first_index, journal.durable_index))
        self.disk.hook = None


class FilledLife(Life):
    """A journal whose writes replace several pages of zeros, or reach beyond the zeros."""

    def __init__(self) -> None:
        super().__init__()
        self.history = History(open_journal(self.disk, self.through, file_size_max=1 << 20))

    def live(self, seed: int, hook: Hook | None) -> None:
        """Append and sync, and roll now and then."""
        random = Random(seed)
        sizes = (8, 100, 1000, 3000, 3000, 5000, 5000, FILLING_WRITE_MAX)
        self.disk.hook = hook
        for _ in range(10):
            for _ in range(random.randrange(1, 4)):
                self.history.append(random.randbytes(random.choice(sizes)))
                if random.random() < 0.05:
                    self.history.journal.roll()
            self.history.sync()
        self.disk.hook = None


def cut_journal(life: Life, seed: int, *, full: bool) -> int:
    return cut_everywhere(life, seed, count=2, full=full)
