"""The replicated settings that decide who may use the cluster, and how much.

    access  the access policy and the users
    quotas  the quotas

Invariant: these settings change only by a command.
"""
