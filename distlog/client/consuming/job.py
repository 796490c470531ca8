"""The classes that pickles of versions up to 0.9.0 expect in this module.  No code imports it."""

from distlog.client.queues.job import (
    Confirmation,
    Job,
    NoSession,
    Outcome,
    QueueOptions,
    SeenState,
)

__all__ = ["Confirmation", "Job", "NoSession", "Outcome", "QueueOptions", "SeenState"]
