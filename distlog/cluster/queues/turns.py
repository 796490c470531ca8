"""Shares the deliveries of one partition between retries and new jobs.

A due retry comes before the jobs that the leader has not looked at.  But enough failing jobs always
have a due retry among them, so a long series of retries earns the new jobs an equal turn.

Only retries with a delay count.  Kafka's clients expect a released record before all later ones.
"""

from dataclasses import dataclass

# The number of jobs in a turn.
TURN_COUNT = 100


@dataclass(slots=True)
class RetryTurns:
    """Counts the deliveries of both turns."""

    # The number of retries in a row.  Invariant: less than TURN_COUNT.
    retry_count: int = 0
    # How many new jobs may still overtake the due retries.
    new_count_max: int = 0

    @property
    def retry_count_max(self) -> int:
        """How many retries may follow before the new jobs get their turn."""
        return TURN_COUNT - self.retry_count

    def count_retries(self, count: int) -> None:
        self.retry_count += count
        if self.retry_count >= TURN_COUNT:
            self.retry_count = 0
            self.new_count_max = TURN_COUNT

    def count_new_jobs(self, count: int) -> None:
        self.new_count_max = max(0, self.new_count_max - count)
