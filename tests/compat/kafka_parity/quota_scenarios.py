"""The scenarios of quotas."""

from tests.compat.kafka_parity.conversation import Conversation
from tests.compat.kafka_parity.scenarios import scenario
from tests.compat.kafka_parity.wire import Values

WRITE = "producer_byte_rate"
READ = "consumer_byte_rate"
TIME = "request_percentage"
USER = "user"
CLIENT = "client-id"
EXACT, DEFAULT, SPECIFIED = range(3)
# The scenarios share a broker, so a default must slow nobody down.
HIGH = 1e12
Entity = list[tuple[str, str | None]]


def entry(entity: Entity, *changes: tuple[str, float | None]) -> Values:
    """Return the changes of one entity.  None removes a limit."""
    return {
        "entity": [{"entity_type": kind, "entity_name": name} for kind, name in entity],
        "ops": [
            {"key": key, "value": value or 0.0, "remove": value is None} for key, value in changes
        ],
    }


async def described(
    c: Conversation, case: str, *components: tuple[str, int, str | None], strict: bool = False
) -> None:
    """Compare the matching quotas, each under a name made of its entity."""
    wanted = [
        dict(zip(("entity_type", "match_type", "match"), each, strict=True)) for each in components
    ]
    answer = await c.call("DescribeClientQuotas", c.version, components=wanted, strict=strict)
    for each in answer.get("entries") or ():
        parts = (f"{part['entity_type']}={part['entity_name']}" for part in each.pop("entity"))
        each["name"] = " ".join(sorted(parts))
    c.compare(case, answer)


async def clear(c: Conversation) -> None:
    for each in (await c.call("DescribeClientQuotas", 0, components=[]))["entries"]:
        ops = [{"key": value["key"], "value": 0.0, "remove": True} for value in each["values"]]
        await c.call("AlterClientQuotas", 0, entries=[{"entity": each["entity"], "ops": ops}])


@scenario("DescribeClientQuotas")
async def describe_quotas(c: Conversation) -> None:
    await described(c, "none")
    entities = [
        [(kind, name) for kind, name in ((USER, user), (CLIENT, client)) if name != ""]
        for user in ("$a", None, "")
        for client in ("$x", None, "")
    ]
    entries = [entry(each, (WRITE, HIGH + number)) for number, each in enumerate(entities[:-1])]
    entries.append(entry([(USER, "$b")], (READ, 2000), (TIME, 12.5)))
    await c.call("AlterClientQuotas", 0, entries=entries)
    filters: dict[str, list[tuple[str, int, str | None]]] = {
        "all": [],
        "user": [(USER, EXACT, "$a")],
        "unknown user": [(USER, EXACT, "$no")],
        "star": [(USER, EXACT, "*")],
        "default user": [(USER, DEFAULT, None)],
        "any user": [(USER, SPECIFIED, None)],
        "client": [(CLIENT, EXACT, "$x")],
        "any client": [(CLIENT, SPECIFIED, None)],
        "both": [(CLIENT, EXACT, "$x"), (USER, EXACT, "$a")],
        "any user, default client": [(USER, SPECIFIED, None), (CLIENT, DEFAULT, None)],
        "addresses": [("ip", SPECIFIED, None)],
    }
    for case, components in filters.items():
        await described(c, case, *components)
        await described(c, f"{case}, strict", *components, strict=True)
    await described(c, "repeated type", (USER, EXACT, "$a"), (USER, EXACT, "$b"))
    await described(c, "unknown type", ("group", EXACT, "$a"))
    await described(c, "empty type", ("", EXACT, "$a"))
    await described(c, "address and user", ("ip", DEFAULT, None), (USER, DEFAULT, None))
    await described(c, "exact without a name", (USER, EXACT, None))
    await described(c, "default with a name", (USER, DEFAULT, "$a"))
    await described(c, "any with a name", (USER, SPECIFIED, "$a"))
    await described(c, "unknown match", (USER, 7, None))
    await clear(c)


@scenario("AlterClientQuotas")
async def alter_quotas(c: Conversation) -> None:
    a: Entity = [(USER, "$a")]
    b: Entity = [(USER, "$b")]
    changes = {
        "set": [entry(a, (WRITE, 1000), (READ, 2000), (TIME, 0.5))],
        "change and remove": [entry(a, (WRITE, 3000), (READ, None))],
        "remove a missing limit": [entry(b, (READ, None))],
        "no change": [entry(b)],
        "no entries": [],
        "zero": [entry(a, (WRITE, 0))],
        "negative": [entry(a, (TIME, -1))],
        "fraction of a byte": [entry(a, (WRITE, 1.5))],
        "too many bytes": [entry(a, (WRITE, 1e30))],
        "one bad limit": [entry(a, (READ, 5), (WRITE, -1))],
        "unknown key": [entry(a, ("speed", 1))],
        "remove an unknown key": [entry(a, ("speed", None))],
        "repeated key": [entry(a, (WRITE, 1), (WRITE, 2))],
        "no entity": [entry([], (WRITE, 1))],
        "empty name": [entry([(USER, "")], (WRITE, 1))],
        "unknown type": [entry([("group", "$a")], (WRITE, 1))],
        "repeated type": [entry(a + b, (WRITE, 1))],
        "address and user": [entry([*a, ("ip", "127.0.0.1")], (WRITE, 1))],
        "remove all": [entry(a, (WRITE, None), (TIME, None))],
        "repeated entity": [entry(b, (WRITE, 1)), entry(b, (READ, 2))],
    }
    for case, entries in changes.items():
        await altered(c, case, entries)
        await described(c, f"after {case}")
    await clear(c)
    await altered(c, "validate", [entry(a, (WRITE, 1))], validate_only=True)
    await altered(c, "validate a bad one", [entry(a, (WRITE, -1))], validate_only=True)
    await described(c, "after validate")
    await altered(c, "mutations", [entry(a, ("controller_mutation_rate", 5))])
    await altered(c, "address", [entry([("ip", "192.0.2.1")], ("connection_creation_rate", 5))])
    await altered(c, "star", [entry([(USER, "*")], (WRITE, HIGH))])
    await clear(c)


async def altered(c: Conversation, case: str, entries: list[Values], **values: bool) -> None:
    answer = await c.call(c.api, c.version, entries=entries, **values)
    for each in answer.get("entries", ()):
        each["entity"].sort(key=str)
    c.compare(case, answer)
