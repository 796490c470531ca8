"""The name by which a client knows a member of its cluster."""

from typing import NamedTuple


class MemberName(NamedTuple):
    """Stands for a member, wherever the client reaches it.  The `AddressBook` says which member.

    A plain address, in contrast, stands for whichever node answers there.  So does a name that
    the book does not know, such as that of a given address which no member advertises.
    """

    # The address that the member advertises.
    address: str
    # Only if several members advertise that address: "ID", or "SHARD/ID" in a data shard.
    qualifier: str = ""

    def __str__(self) -> str:
        return f"{self.qualifier}@{self.address}" if self.qualifier else self.address
