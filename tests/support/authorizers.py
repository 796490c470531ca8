"""Asks an authorizer whether it knows the policy, as a call of a client finds out."""

from distlog.errors import NoLeader
from distlog.security.policy import Action


def knows_policy(authorizer):
    try:
        authorizer.is_allowed("somebody", Action.CONSUME, "default")
    except NoLeader:
        return False
    return True
