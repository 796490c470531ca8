"""Errors between a node and its Serf agent.

Clients never see these errors.  The node stops updating its view of the other nodes, and logs why.
"""

from dataclasses import dataclass

from distlog.errors import DistlogError


@dataclass(eq=False)
class AgentUnreachable(DistlogError):
    """There is no connection to the agent.  A command may have been executed."""

    reason = "AGENT_UNREACHABLE"
    text = (
        "no Serf agent answers at {address} ({problem}): check that it runs and that this is "
        "its RPC address"
    )
    address: str
    problem: str


@dataclass(eq=False)
class AgentSilent(DistlogError):
    """The agent did not answer in time.

    The command may have been executed, and the connection is still usable.
    """

    reason = "AGENT_SILENT"
    text = (
        "the Serf agent at {address} did not answer {command} within {timeout_s} s: it may "
        "still execute the command"
    )
    address: str
    command: str
    timeout_s: float


@dataclass(eq=False)
class AgentRefused(DistlogError):
    """The agent refused a command."""

    reason = "AGENT_REFUSED"
    text = "the Serf agent at {address} refused {command}: {problem}"
    address: str
    command: str
    problem: str


@dataclass(eq=False)
class AgentNotAuthenticated(DistlogError):
    """The key is wrong, or another agent answers."""

    reason = "AGENT_NOT_AUTHENTICATED"
    text = (
        "the Serf agent at {address} refused the key: the file of --serf-rpc-auth-file must "
        "contain the rpc_auth of the agent's configuration"
    )
    address: str


@dataclass(eq=False)
class AgentAnswerInvalid(DistlogError):
    """The response does not come from a Serf agent.  The connection is closed."""

    reason = "AGENT_ANSWER_INVALID"
    text = (
        "{address} answered {problem}, which is not from a Serf agent: check that this is its "
        "RPC address, not its gossip address"
    )
    address: str
    problem: str


@dataclass(eq=False)
class AgentFailed(DistlogError):
    """The agent of this node has ended, or does not start."""

    reason = "AGENT_FAILED"
    text = "the Serf agent of this node {problem}: its output is in {output}"
    problem: str
    output: str


@dataclass(eq=False)
class AgentProgramUnusable(DistlogError):
    """The Serf program cannot be run."""

    reason = "AGENT_PROGRAM_UNUSABLE"
    text = (
        "cannot run {program} ({problem}): install Serf (on Debian: apt-get install serf), "
        "name the program with --serf-program, or use another --discovery"
    )
    program: str
    problem: str
