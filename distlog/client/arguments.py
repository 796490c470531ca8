"""Checks the program's arguments before anything is sent.

A wrong type raises TypeError, and a wrong value raises InvalidRequest.
"""

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from typing import Any, SupportsInt, TypeGuard

from distlog.base.display import EPOCH
from distlog.client.values import NULL, GivenHeaders, Offset
from distlog.errors import InvalidRequest
from distlog.records.kafka.packing import NO_TIME, TIME_MAX_MS

# Seconds, or a timedelta.
Duration = float | timedelta
# Milliseconds since the Unix epoch, a datetime, or the beginning of a day.
# A time without a zone is local time, as everywhere in Python.
Instant = int | datetime | date
# A time to search for.  A timedelta means that long ago.
Moment = Instant | timedelta
# A Moment for the arguments in which a number is an offset.
Time = datetime | date | timedelta
# Settings by Kafka's names.  A name that ends with ".ms" also takes a timedelta.
Configs = Mapping[str, str | float | timedelta | None]

TIME_FORMS = "a whole number of milliseconds, a datetime or a date"
NUMBER_MAX = (1 << 64) - 1
# Times of this century in seconds since the Unix epoch.
# As milliseconds they would be in January or February 1970.
SECONDS_OF_TODAY = range(946_684_800, 4_102_444_800)


def address_texts(addresses: object) -> Sequence[str]:
    """Return the addresses from a comma-separated text, or from a sequence of texts.

    Raises TypeError and InvalidRequest.
    """
    found: list[Any]
    if isinstance(addresses, str):
        found = [address.strip() for address in addresses.split(",") if address.strip()]
    elif isinstance(addresses, Iterable) and not isinstance(addresses, bytes | bytearray):
        found = list(addresses)
    else:
        found = [None]
    if not all(isinstance(address, str) for address in found):
        raise TypeError(f"addresses must be HOST:PORT, or a list of them, not {addresses!r}")
    for address in found:
        if "://" in address or len(address.split()) > 1:
            problem = f"{address!r} is not HOST:PORT: leave out everything else"
            raise InvalidRequest("addresses", problem)
    return found


def topic_and_value(
    given: tuple[object, ...], topic: object, value: object, key: object
) -> tuple[str, bytes]:
    """Return the topic and the value of a call `produce(value)` or `produce(topic, value)`.

    Raises TypeError.

    Args:
        given: The positional arguments.
        topic: The keyword argument `topic`; "" if it is not given.
        value: The keyword argument `value`; `...` if it is not given.
    """
    parts = given if value is ... else (*given, value)
    if len(parts) == 2 and not topic:
        topic, value = parts
    elif len(parts) == 1:
        (value,) = parts
    else:
        raise TypeError(f"produce takes one value and at most one topic, not {parts!r}")
    # Skips the checks for the usual types, because there may be ten thousand calls in a second.
    return (
        topic if topic == "" else topic_name(topic),
        value if type(value) is bytes else value_of(value, key),
    )


def topic_and_position(
    given: tuple[object, ...], topic: object, name: str, position: object
) -> tuple[str, object]:
    """Return the topic and the position of a call like `read(offset)` or `read(topic, offset)`.

    Raises TypeError.

    Args:
        given: The positional arguments.
        topic: The keyword argument `topic`; "" if it is not given.
        name: The name of the position's argument.
        position: The keyword argument of that name; `...` if it is not given.
    """
    parts = given if position is ... else (*given, position)
    if len(parts) == 2 and not topic:
        return topic_name(parts[0]), parts[1]
    if len(parts) == 1:
        return topic_name(topic), parts[0]
    raise TypeError(f"give one {name} and at most one topic, not {parts!r}")


def check_type(name: str, value: object, kind: Any, wanted: str) -> None:
    """Raise TypeError unless `value` is a `kind`.  The error omits the value: it may be secret."""
    if not isinstance(value, kind):
        raise TypeError(f"{name} must be {wanted}, not {type(value).__name__}")


def check_texts(**arguments: object) -> None:
    """Raise TypeError for an argument that is no text.  Protobuf also takes bytes and None."""
    for name, value in arguments.items():
        check_type(name, value, str | bytes | None, "a str")


def check_integers(**arguments: object) -> None:
    """Raise TypeError for an argument that is neither an integer nor None."""
    for name, value in arguments.items():
        if value is not None:
            _index(name, value)


def check_functions(**arguments: object) -> None:
    """Raise TypeError for an argument that is neither callable nor None."""
    for name, value in arguments.items():
        check_type(name, value, Callable | None, "a function")


def check_items(name: str, value: object) -> None:
    """Raise TypeError unless `value` has `items`.  A pandas Series does, but is no Mapping."""
    if not hasattr(value, "items"):
        raise TypeError(f"{name} must be a dict, not {type(value).__name__}")


def flag(name: str, value: object) -> bool:
    """Return a flag as a bool.  Raises TypeError for a text, because "false" would be true."""
    check_type(name, value, SupportsInt | None, "True or False")
    return bool(value)


def list_of[Value](name: str, values: Iterable[Value], kind: type[Value]) -> list[Value]:
    """Return `values` as a list.  Raises TypeError unless each has the fields of a dataclass."""
    check_type(name, values, Iterable, f"a list of {kind.__name__}")
    found = list(values)
    for each in found:
        if not all(hasattr(each, field) for field in kind.__annotations__):
            raise TypeError(f"{name} must be a list of {kind.__name__}, but has {each!r}")
    return found


def topic_name(topic: object) -> str:
    """Return a valid topic name.  Raises TypeError and InvalidRequest."""
    if not isinstance(topic, str):
        raise TypeError(f"a topic must be a str, not {type(topic).__name__}")
    _check_text("topic", topic)
    return topic


def _check_text(name: str, text: str) -> None:
    """Raise InvalidRequest for lone surrogates, as in file names that are not UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidRequest(name, f"{text!r} cannot be written as UTF-8") from None


def several[Value](name: str, values: Iterable[Value]) -> Iterator[Value]:
    """Iterate over `values`.  Raises TypeError, also for a single bytes or str."""
    if isinstance(values, bytes | bytearray | memoryview | str) or not _is_iterable(values):
        raise TypeError(
            f"{name}: this takes several records, for example a list: give a single one to "
            "`produce`"
        )
    return iter(values)


def _is_iterable(value: object) -> bool:
    return hasattr(value, "__iter__") or hasattr(value, "__getitem__")


def bytes_of(value: object, name: str = "a value") -> bytes:
    """Return a value as bytes.  Raises TypeError for other types."""
    if isinstance(value, bytes):
        return value
    try:
        # Copies mutable buffers.
        return memoryview(value).tobytes()  # type: ignore[arg-type]
    except TypeError:
        hint = ": encode it first" if isinstance(value, str) else ""
        raise TypeError(f"{name} must be bytes, not {type(value).__name__}{hint}") from None


def value_of(value: object, key: object) -> bytes:
    """Return a record's value as bytes, and NULL for None.

    Raises TypeError for None without a key, which is usually a bug.
    """
    if value is not None:
        return bytes_of(value)
    if key is None:
        raise TypeError("a value must be bytes, not NoneType: a tombstone needs a key")
    return NULL


def record_time(timestamp_ms: object, name: str = "timestamp_ms") -> int:
    """Return a record's time; NO_TIME if the leader sets it.

    Raises TypeError and InvalidRequest.
    """
    if timestamp_ms is None:
        return NO_TIME
    if type(timestamp_ms) is int:
        number = timestamp_ms
    elif isinstance(timestamp_ms, date):
        number = datetime_ms(timestamp_ms)
    else:
        number = _index(name, timestamp_ms, TIME_FORMS)
    if not NO_TIME <= number <= TIME_MAX_MS:
        raise InvalidRequest(name, f"{number} is not a time from 1970 to 9999")
    return number


def key_of(key: object) -> bytes | None:
    return None if key is None else bytes_of(key, "a key")


class CheckedHeaders(tuple[tuple[str, bytes], ...]):
    """A result of `header_pairs`, which needs no second check."""

    __slots__ = ()


def header_pairs(headers: GivenHeaders | None) -> CheckedHeaders:
    """Return name and value of each header, with NULL for None.

    Raises TypeError and InvalidRequest.
    """
    kind = type(headers)
    pairs: Any = headers
    if kind is CheckedHeaders:
        return pairs  # type: ignore[no-any-return]
    if kind is dict:
        pairs = pairs.items()
    elif kind is not list and kind is not tuple:
        return CheckedHeaders(_converted_pairs(headers))
    # The usual pairs need no conversion: there may be 100,000 in a second.
    found = CheckedHeaders(pairs)
    for pair in found:
        is_pair = type(pair) is tuple and len(pair) == 2
        if not (is_pair and type(pair[0]) is str and pair[0].isascii() and type(pair[1]) is bytes):
            return CheckedHeaders(_converted_pairs(found))
    return found


def _converted_pairs(headers: GivenHeaders | None) -> Iterator[tuple[str, bytes]]:
    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    try:
        for pair in pairs:
            if not isinstance(pair, tuple | list) or len(pair) != 2 or not isinstance(pair[0], str):
                raise TypeError(
                    f"headers must be pairs of a name and bytes, or a dict, not {pair!r}"
                )
            _check_text("headers", pair[0])
            name, value = pair
            yield name, NULL if value is None else bytes_of(value, f"header {name!r}")
    except TypeError:
        # Checked only now, because this function runs for each record.
        check_type("headers", pairs, Iterable, "pairs of a name and bytes, or a dict")
        raise


def whole_number(name: str, value: object) -> int:
    """Return an integer in [0, 2^64).  Raises TypeError or InvalidRequest about `name`."""
    number = _index(name, value)
    if not 0 <= number <= NUMBER_MAX:
        raise InvalidRequest(name, f"must be from 0 to 2^64 - 1, not {number}")
    return number


def optional_number(name: str, value: object) -> int | None:
    return None if value is None else whole_number(name, value)


def partition_number(key: object) -> int:
    """Return the partition that a key of offsets names.  JSON has made a text of it, perhaps."""
    if isinstance(key, str) and key.isdecimal() and len(key) <= len(str(NUMBER_MAX)):
        key = int(key)
    return whole_number("partition", key)


def condition_offset(name: str, value: object) -> int | None:
    """Return the offset that a write expects, if any.  Raises TypeError and InvalidRequest."""
    _check_no_bool(name, value)
    return optional_number(name, value)


def _check_no_bool(name: str, value: object) -> None:
    """Raise TypeError for a bool, which would not turn a condition on or off, but mean 1 or 0."""
    if isinstance(value, bool):
        raise TypeError(f"{name} must be a whole number or None, not {value}")


def key_offset(if_offset: object, key: bytes | None) -> int | None:
    """Return the argument `if_offset` of a record.  Raises TypeError and InvalidRequest."""
    if if_offset is None:
        return None
    _check_no_bool("if_offset", if_offset)
    number = _index("if_offset", if_offset)
    if not -1 <= number <= NUMBER_MAX >> 1:
        raise InvalidRequest("if_offset", f"must be an offset, or -1 for a new key, not {number}")
    if key is None:
        raise InvalidRequest("if_offset", "needs a key; for a partition, use expected_offset")
    return number


def partition_to_read(partition: object, **offsets: object) -> int | None:
    """Return `partition` if it is given, or else the partition that the offsets know, if any.

    Raises TypeError, and InvalidRequest if the other arguments may mean another partition.
    """
    if partition is not None:
        return whole_number("partition", partition)
    known = {each.partition for each in offsets.values() if isinstance(each, Offset)}
    if not known:
        return None
    for each in offsets.values():
        if isinstance(each, Mapping):
            known.update(map(partition_number, each))
    if len(known) > 1:
        problem = "they belong to different partitions: name one with partition="
        raise InvalidRequest(" and ".join(offsets), problem)
    return known.pop()


def config_texts(
    cleanup_policy: object, configs: Mapping[str, object] | None
) -> dict[str, str | None]:
    """Return the settings of a topic as texts, except for None.

    Raises TypeError and InvalidRequest.
    """
    if not isinstance(configs, Mapping | None):
        raise TypeError(f"configs must be a dict, not {type(configs).__name__}")
    check_texts(cleanup_policy=cleanup_policy)
    given = {name: config_value(name, value) for name, value in (configs or {}).items()}
    if cleanup_policy is not None:
        given.setdefault("cleanup.policy", cleanup_policy)
        if given["cleanup.policy"] != cleanup_policy:
            problem = "configs has another cleanup.policy: give only one"
            raise InvalidRequest("cleanup_policy", problem)
    for name, value in given.items():
        if not isinstance(name, str) or not isinstance(value, str | int | float | None):
            raise TypeError(
                f"configs: a setting has a name and a text or a number, not {name!r}: {value!r}"
            )
        _check_text("configs", f"{name}={value}")
    return {name: None if value is None else str(value) for name, value in given.items()}


def shards_text(shards: object) -> str:
    """Return "all", or numbers with commas between them.  Raises TypeError and InvalidRequest."""
    if isinstance(shards, str):
        text = shards
        _check_text("shards", text)
    elif isinstance(shards, Iterable) and not isinstance(shards, bytes | bytearray):
        text = ",".join(str(whole_number("shards", each)) for each in shards)
    else:
        text = str(whole_number("shards", shards))
    if not text:
        raise InvalidRequest("shards", 'name at least one shard, or "all"')
    return text


def config_value(name: object, value: object) -> object:
    """Return the value of a setting, with a timedelta in milliseconds.

    Raises TypeError and InvalidRequest.
    """
    if not isinstance(value, timedelta):
        return value
    if not str(name).endswith(".ms"):
        raise TypeError(f"configs: {name!r} is no duration, so it takes no timedelta")
    return duration_ms(str(name), value)


def duration_s(name: str, value: object) -> float:
    """Return a duration in seconds.  Raises TypeError or InvalidRequest about `name`."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {value!r}")
    if not value >= 0:
        raise InvalidRequest(name, f"must be 0 seconds or more, not {value}")
    return value


def duration_ms(name: str, value: object) -> int:
    """Return a duration in milliseconds.  Raises TypeError or InvalidRequest about `name`."""
    if isinstance(value, timedelta):
        duration_s(name, value)
        # Rounds up, because 0 often means no limit.
        return -(-value // timedelta(milliseconds=1))
    return whole_number(name, _index(name, value, "a whole number or a timedelta"))


def is_time(value: object) -> TypeGuard[Time]:
    return isinstance(value, date | timedelta)


def datetime_ms(moment: date) -> int:
    """Return milliseconds since the Unix epoch, rounded up."""
    if not isinstance(moment, datetime):
        moment = datetime.combine(moment, time())
    if moment.tzinfo is None:
        # `combine` turns a pandas Timestamp into a plain datetime, which can take the local zone.
        moment = datetime.combine(moment.date(), moment.time()).astimezone()
    # Flooring the negated difference rounds up, without the errors of a float.
    return -(-(moment - EPOCH) // timedelta(milliseconds=1))


def instant_ms(name: str, value: object, wanted: str = TIME_FORMS) -> int:
    """Return milliseconds since the Unix epoch.

    Raises InvalidRequest for a number that looks like seconds.
    """
    if isinstance(value, date):
        return datetime_ms(value)
    number = _index(name, value, wanted)
    if number in SECONDS_OF_TODAY:
        problem = f"{number} is a time in seconds: give milliseconds, int(1000 * seconds)"
        raise InvalidRequest(name, problem)
    return number


def _index(name: str, value: object, wanted: str = "a whole number") -> int:
    try:
        return operator.index(value)  # type: ignore[arg-type]
    except TypeError:
        raise TypeError(f"{name} must be {wanted}, not {value!r}") from None
