"""The service log.v1.Groups: consumer groups.

group_service    the handlers
  group_lags     completes a group's progress with the ends of other shards' partitions
  group_stalls   tells how long a group has been stuck
  reset_targets  finds the offsets to which a reset moves a group or a queue
"""
