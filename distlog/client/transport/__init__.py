"""Carries a client's calls to the nodes: finds the leader and a way to it, and repeats failures.

    retries, placement   repeat a call until its deadline, at the shard of its partition
      Routing            chooses the node: the leader of one shard, or any node for a read
        NodePool         has a RemoteNode, with the stubs, for each address and for each member
          MemberRoute    chooses the address for a call to a member, by the AddressBook
            Connections  chooses a connection to one address; a Line tells a slow from a dead one
              Channel    grpcio, h2, or a node in this process

`environment` finds the addresses and the login, and `responses` converts the nodes' answers.

An *address* is HOST:PORT, and stands for whichever node answers there.  A `MemberName` stands for a
member, wherever the client reaches it.

A *given* address comes from the program, and an *advertised* address from a node.  Behind a tunnel
or a balancer, an advertised address may lead nowhere, or to another cluster.  So the client
*probes* it with `GetServers`, and the address is *proven* if the expected member answers.
Otherwise the client names the member in a header, and an *entry* relays the call:

    client ---- proven address ----------------------------------------> member
       +------- given address, or proven member --> entry -- peer port --^

Invariants
- Only the given addresses choose the cluster.  They need no proof
  (docs/decisions/routing.md#a-client-verifies-each-advertised-address).
- An unproven advertised address gets no login and no record.  It gets only `GetServers`, and also
  `Status` and `Members` if its node has the expected id and no cluster yet.
- A proof belongs to one connection.  It ends when a call finds that connection not ready, because
  channels reconnect in silence.  Announcements and hints prove nothing.
- A question about an address (`NodePool.at`) goes to that address, without the header.
- A stream keeps its connection until it ends.

Deliberately absent
- Protection from impostors.  The ids are public, so a proof stops only mistakes.  TLS does more.
- The route `leader`.  The client must know which node has got a call.
- Probes and routes for a node in the same process.
"""
