"""The handlers: one file for each API, or for each small family.

Each file ends with `APIS`, which names the versions, the row in the table of permissions, and the
handler of each API.  No file here imports another.  A handler sets the fields of all versions, and
the codec leaves out those that a version lacks.

Every handler
- checks permissions itself, with `request.access()`, before it looks at a topic or a group;
- passes each error code of the response through `request.note`, for the metrics;
- loops over the arrays of a request with `paced`, and merges repeated names if a short name can
  stand for a large response;
- may run on a data shard, which has no groups, only some partitions, and a copy of the rest.
  The scope of its file in `table.py` decides how that shard answers (`steps/scopes.py`).
"""
